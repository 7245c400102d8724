"""Stock Celery with its defaults, on quorum queues; publisher confirms are optional."""

from __future__ import annotations

import os
import time
from typing import TYPE_CHECKING, Any

from celery import Celery

from benchwork import marks, turn, work

if TYPE_CHECKING:
    from collections.abc import Sequence

app = Celery("benchwork.stock", broker=os.environ["BENCH_BROKER"])
# The two settings that durability is made of; all else is Celery's default: early acknowledgements, a
# prefetch of 4 per process, gossip and mingle on, events off.
app.conf.task_default_queue = "celery"
app.conf.task_default_queue_type = "quorum"
app.conf.worker_detect_quorum_queues = True
app.conf.broker_connection_retry_on_startup = True
if os.environ.get("BENCH_WAY") in {"confirms", "threads"}:
    app.conf.broker_transport_options = {"confirm_publish": True}
if os.environ.get("BENCH_WAY") == "tuned":
    app.conf.task_acks_late = True
    app.conf.worker_prefetch_multiplier = 64


@app.task
def noop(number: int) -> None:
    """Do nothing."""
    work.noop(number)


@app.task
def nap(number: int) -> None:
    """Wait 10 ms."""
    time.sleep(work.NAP)
    marks.here().ran(number)


class Sender:
    """Publishes with ``apply_async``."""

    def many(self, task: str, arguments: Sequence[tuple[Any, ...]]) -> None:
        """Publish a task for each of ``arguments``."""
        apply_async = app.tasks[f"{__name__}.{task}"].apply_async
        if os.environ.get("BENCH_WAY") == "threads":
            turn.in_threads(apply_async, arguments)
            return
        for each in arguments:
            apply_async(each)

    def close(self) -> None:
        """Leave nothing behind."""
        app.close()
