"""An app whose workers declare a quorum queue as a classic one, whenever they connect."""

from __future__ import annotations

from typing import Any

from celery import Celery, bootsteps

app: Any = Celery("refused")
Step: Any = bootsteps.StartStopStep


class Declare(Step):
    """Makes the declaration that the broker refuses."""

    requires = ("celery.worker.consumer.connection:Connection",)

    def start(self, consumer: Any) -> None:
        consumer.connection.channel().queue_declare("default", durable=True, auto_delete=False)


app.steps["consumer"].add(Declare)
