"""The initial migration of the outbox."""

from __future__ import annotations

from typing import Any

from django.db import migrations, models


class Migration(migrations.Migration):
    """Create the outbox's tables: one for unsent task messages, one to elect the process that sends them."""

    initial = True
    dependencies: list[Any] = []
    operations = [
        migrations.CreateModel(
            name="Message",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("task_id", models.TextField()),
                ("task", models.TextField()),
                ("ordering_key", models.TextField(null=True)),
                ("exchange", models.TextField()),
                ("routing_key", models.TextField()),
                ("priority", models.IntegerField()),
                ("head", models.BinaryField()),
                ("body", models.BinaryField()),
                ("added_at", models.FloatField()),
            ],
            options={"db_table": "clusterkit_outbox"},
        ),
        migrations.CreateModel(
            name="Relay",
            fields=[
                ("id", models.IntegerField(primary_key=True, serialize=False)),
                ("holder", models.TextField()),
                ("counter", models.BigIntegerField()),
            ],
            options={"db_table": "clusterkit_outbox_relay"},
        ),
    ]
