"""Given to `celery worker --include`: the node declares its queues as usual, but consumes only a probe."""

from __future__ import annotations

import logging
import os
import traceback
import weakref
from pathlib import Path
from typing import TYPE_CHECKING, Any

from celery import bootsteps, signals
from kombu import Queue

from clusterkit.runtime.release.trial import QUEUE_VARIABLE, RAISED_VARIABLE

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


def _record_error(record: logging.LogRecord) -> bool:
    """Save an exception of a start-up signal's receiver, which Celery only logs.

    The receivers of task signals are left out, because they may expect one of the app's own tasks.
    """
    if record.exc_info and isinstance(record.args, tuple) and record.args[0] in _start_receivers():
        text = "".join(traceback.format_exception(record.exc_info[1]))
        Path(os.environ[RAISED_VARIABLE]).write_text(text, encoding="utf-8")
    return True


def _start_receivers() -> list[object]:
    """Return the receivers of the signals that Celery sends before a node runs its first task."""
    names = ("worker_init", "celeryd_after_setup", "worker_process_init", "worker_ready")
    receivers = [receiver for name in names for _, receiver in getattr(signals, name).receivers]
    return [receiver() if isinstance(receiver, weakref.ref) else receiver for receiver in receivers]


logging.getLogger("celery.utils.dispatch.signal").addFilter(_record_error)
