"""The outbox tables as Django models. `database.add_tables` defines the same tables for SQLAlchemy."""

from django.db import models

from clusterkit.runtime.outbox.database import MESSAGES, RELAY


class Message(models.Model):
    """A task message that has not been published yet."""

    task_id = models.TextField()
    task = models.TextField()
    ordering_key = models.TextField(null=True)  # noqa: DJ001 - NULL means unordered
    exchange = models.TextField()
    routing_key = models.TextField()
    priority = models.IntegerField()
    head = models.BinaryField()
    body = models.BinaryField()
    added_at = models.FloatField()

    class Meta:  # noqa: D106
        db_table = MESSAGES

    def __str__(self) -> str:
        return f"{self.task}[{self.task_id}]"


class Relay(models.Model):
    """A single row that records which relay process currently holds the right to publish the outbox."""

    id = models.IntegerField(primary_key=True)
    holder = models.TextField()
    counter = models.BigIntegerField()

    class Meta:  # noqa: D106
        db_table = RELAY

    def __str__(self) -> str:
        return str(self.holder)
