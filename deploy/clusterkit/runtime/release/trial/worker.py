"""Given to `celery worker --include`: the node declares its queues as usual, but consumes only a probe."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any

from celery import bootsteps, signals
from kombu import Queue

from clusterkit.runtime.release.trial import QUEUE_VARIABLE

if TYPE_CHECKING:
    from celery.worker.consumer import Consumer


class ProbeOnlyStep(bootsteps.StartStopStep):
    """Bootstep that replaces the node's queues before it consumes. The app may send tasks as it starts."""

    requires = ("celery.worker.consumer.tasks:Tasks",)

    def __init__(self, consumer: Consumer, **options: Any) -> None:
        super().__init__(consumer, **options)
        consumer.add_task_queue = lambda *_, **__: None  # the app's receivers and bootsteps may call it

    def start(self, consumer: Consumer) -> None:
        """Replace the queues. Celery calls this on every connect."""
        tasks = consumer.task_consumer
        tasks.queues = [Queue(os.environ[QUEUE_VARIABLE], channel=tasks.channel, no_declare=True)]


@signals.worker_init.connect  # type: ignore[untyped-decorator]
def _add_step(sender: Any, **_: Any) -> None:
    sender.app.steps["consumer"].add(ProbeOnlyStep)
