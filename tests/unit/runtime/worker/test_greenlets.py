"""A greenlet for each task, which ends with it."""

from __future__ import annotations

import contextvars
from collections.abc import Iterator
from typing import Any

import gevent
import pytest
from celery.concurrency.gevent import TaskPool

from clusterkit.runtime._compat.green_pools import Greenlets

SEEN: contextvars.ContextVar[str] = contextvars.ContextVar("seen", default="nothing")


class Pool:
    """Celery's pool of two greenlets, and what became of its jobs."""

    def __init__(self) -> None:
        self.celerys = TaskPool(limit=2)
        Greenlets(self.celerys)
        self.celerys.start()
        self.begun: list[int] = []
        self.ended: list[Any] = []

    def run(self, job: Any, *args: Any) -> None:
        self.celerys.apply_async(
            job,
            args,
            callback=self.ended.append,
            accept_callback=lambda number, _: self.begun.append(number),
        )

    def end(self, number: int) -> None:
        """Terminate a job as the worker does."""
        self.celerys._pool_map[number].terminated_by_worker = True
        self.celerys.terminate_job(number)


@pytest.fixture
def pool(monkeypatch: pytest.MonkeyPatch) -> Iterator[Pool]:
    monkeypatch.setattr("time.sleep", gevent.sleep)  # a gevent worker has it so
    made = Pool()
    yield made
    made.celerys.on_stop()


def test_what_a_task_leaves_behind_meets_no_other(pool: Pool) -> None:
    pool.run(lambda: gevent.Timeout(0.01).start())
    pool.celerys.on_stop()
    for _ in range(2):
        pool.run(gevent.sleep, 0.05)
    pool.celerys.on_stop()
    assert pool.ended == [None] * 3
    assert len(set(pool.begun)) == 3, "each can be ended by a number of its own"


def test_no_more_run_at_once_than_there_are_slots(pool: Pool) -> None:
    running: set[int] = set()
    most: list[int] = []

    def job(number: int) -> None:
        running.add(number)
        gevent.sleep(0.001)
        most.append(len(running))
        running.discard(number)

    for number in range(10):
        pool.run(job, number)
    pool.celerys.on_stop()
    assert (len(pool.ended), max(most)) == (10, 2)


def test_a_job_that_is_ended_takes_no_other_along(pool: Pool) -> None:
    for _ in range(2):
        pool.run(gevent.sleep, 60)
    gevent.sleep(0)
    ended = tuple(pool.begun)
    for number in ended:
        pool.end(number)
    for number in range(4):
        pool.run(int, number)
    pool.celerys.terminate_job(ended[0])
    pool.celerys.on_stop()
    assert pool.ended[2:] == [0, 1, 2, 3]


def test_what_a_task_sets_in_its_context_the_next_one_does_not_see(pool: Pool) -> None:
    for job in ((SEEN.set, "something"), (SEEN.get,)):
        pool.run(*job)
        pool.celerys.on_stop()
    assert pool.ended[1] == "nothing"
