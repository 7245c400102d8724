"""An app that needs more than task queues, and was written for a Redis broker that no longer runs."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from celery import Celery
from celery.beat import Scheduler
from kombu import Exchange, Queue
from redbeat import RedBeatSchedulerEntry

app = Celery("accessapp", broker="redis://127.0.0.1:1/0")
app.conf.update(redbeat_redis_url="redis://127.0.0.1:1/0", beat_max_loop_interval=0.5)
INDEXER = Queue("indexer", Exchange("search"), "indexer")
#: Makes RedBeat cache the app's own key prefix before a service connects the app to the cluster.
UNSAVED = RedBeatSchedulerEntry("unsaved", "record", 1, app=app)


def queue_for_indexing(record: int) -> None:
    with app.producer_or_acquire() as producer:
        producer.publish(record, exchange=INDEXER.exchange, routing_key="indexer", declare=[INDEXER])


def index() -> list[Any]:
    with app.pool.acquire(block=True) as connection:
        queue = INDEXER(connection.default_channel)
        return [message.payload for message in iter(lambda: queue.get(no_ack=True), None)]


def remind(name: str) -> None:
    RedBeatSchedulerEntry(name, "record", 1, args=[name], app=app).save()


def one() -> int:
    return 1


def record(*words: Any) -> None:
    with Path(os.environ["RUNS"]).open("a", encoding="utf-8") as runs:
        runs.write(" ".join(map(str, words)) + "\n")


class Web:
    """Has a context as a Flask app does."""

    is_current = False

    def app_context(self) -> Web:
        return self

    def push(self) -> None:
        Web.is_current = True


class Jobs(Scheduler):
    """Ignores `beat_schedule`."""

    def setup_schedule(self) -> None:
        if "NEEDS_CONTEXT" in os.environ and not Web.is_current:
            raise LookupError
        self.merge_inplace({"job": {"task": "record", "schedule": 0.5, "args": ["job", os.getpid()]}})


for function in (index, remind, record):
    app.task(function, name=function.__name__)
eager = app.task(one, name="eager", store_eager_result=True)
