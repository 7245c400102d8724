"""The worker recovers messages and pool slots that it has lost track of."""

from __future__ import annotations

import pytest
from celery.worker import state

from clusterkit.runtime.worker.settle.leaks import LeakFinder
from tests.support.fakes.steppedworker import Start


def test_requeues_and_reports_a_leaked_message_after_two_checks(start_worker: Start) -> None:
    worker = start_worker()
    worker.occupy()
    worker.send("lost")
    request = worker.consumer.waiting.pop().request
    leaks = LeakFinder(worker.consumer)
    leaks.check()
    assert not request.acknowledged
    leaks.check()
    assert worker.settled("lost") == ["requeue"]
    assert request not in state.reserved_requests
    stats = leaks.to_json()
    assert (stats["messages"], stats["last"][0]["task"], stats["last"][0]["id"]) == (1, "short", "lost")


@pytest.mark.parametrize("pool", ["prefork", "unbatched", "threads", "gevent"])
def test_a_running_or_waiting_message_is_not_a_leak(start_worker: Start, pool: str) -> None:
    worker = start_worker(pool)
    worker.occupy()
    worker.send("waiting")
    leaks = LeakFinder(worker.consumer)
    leaks.check()
    leaks.check()
    assert leaks.to_json() == {"messages": 0, "slots": 0, "last": []}
    worker.release()
    assert worker.settled("gate waiting") == ["ack", "ack"]


def test_releases_a_leaked_slot_after_two_checks(start_worker: Start) -> None:
    worker = start_worker(concurrency=2)
    worker.occupy()
    worker.consumer.controller.semaphore.acquire(int)  # takes the other slot and never releases it
    worker.send("a")
    leaks = LeakFinder(worker.consumer)
    leaks.check()
    assert worker.waiting == ["a"]
    leaks.check()
    assert worker.settled("a") == ["ack"]
    assert (leaks.to_json()["slots"], worker.fate("gate")) == (1, None)
