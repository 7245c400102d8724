"""The gevent pool runs each task in a greenlet of its own."""

from __future__ import annotations

import contextvars
from collections.abc import Iterator
from typing import Any

import gevent
import pytest
from celery.concurrency.gevent import TaskPool

from clusterkit.runtime.compat.worker.green_pools import Greenlets, mark_terminated_greenlets

SEEN: contextvars.ContextVar[str] = contextvars.ContextVar("seen", default="nothing")


class Pool:
    """Celery's gevent pool with two slots, and a record of its started and finished jobs."""

    def __init__(self) -> None:
        self.celerys = TaskPool(limit=2)
        Greenlets(self.celerys)
        mark_terminated_greenlets(self.celerys)
        self.celerys.start()
        self.started: list[int] = []
        self.finished: list[Any] = []

    def run(self, job: Any, *args: Any) -> None:
        self.celerys.apply_async(
            job,
            args,
            callback=self.finished.append,
            accept_callback=lambda number, _: self.started.append(number),
        )


@pytest.fixture
def pool(monkeypatch: pytest.MonkeyPatch) -> Iterator[Pool]:
    monkeypatch.setattr("time.sleep", gevent.sleep)  # as in a gevent worker
    made = Pool()
    yield made
    made.celerys.on_stop()


def test_a_leftover_gevent_timeout_does_not_affect_later_tasks(pool: Pool) -> None:
    pool.run(lambda: gevent.Timeout(0.01).start())
    pool.celerys.on_stop()
    for _ in range(2):
        pool.run(gevent.sleep, 0.05)
    pool.celerys.on_stop()
    assert pool.finished == [None] * 3
    assert len(set(pool.started)) == 3, "each job has its own id"


def test_runs_no_more_greenlets_than_slots(pool: Pool) -> None:
    running: set[int] = set()
    concurrent: list[int] = []

    def job(number: int) -> None:
        running.add(number)
        gevent.sleep(0.001)
        concurrent.append(len(running))
        running.discard(number)

    for number in range(10):
        pool.run(job, number)
    pool.celerys.on_stop()
    assert (len(pool.finished), max(concurrent)) == (10, 2)


def test_terminating_a_job_affects_no_other_job(pool: Pool) -> None:
    for _ in range(2):
        pool.run(gevent.sleep, 60)
    gevent.sleep(0)
    finished = tuple(pool.started)
    for number in finished:
        pool.celerys.terminate_job(number)
    for number in range(4):
        pool.run(int, number)
    pool.celerys.terminate_job(finished[0])
    pool.celerys.on_stop()
    assert pool.finished[2:] == [0, 1, 2, 3]


def test_context_variables_do_not_leak_between_tasks(pool: Pool) -> None:
    for job in ((SEEN.set, "something"), (SEEN.get,)):
        pool.run(*job)
        pool.celerys.on_stop()
    assert pool.finished[1] == "nothing"
