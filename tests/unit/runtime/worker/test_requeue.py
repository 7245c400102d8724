"""The ``give_back`` command requeues the messages that wait for a slot, and nothing else."""

from __future__ import annotations

from collections import deque
from types import SimpleNamespace
from typing import Any

from celery.worker.control import Panel

from clusterkit.runtime._worker.requeue import requeue_prefetched


class Request:
    """A received task that has not started."""

    def __init__(self, task_id: str) -> None:
        self.id = task_id
        self.rejected: list[bool] = []

    def reject(self, *, requeue: bool) -> None:
        self.rejected.append(requeue)


class Worker:
    """A worker with a full pool, whose requests wait at ``semaphore``."""

    def __init__(self, semaphore: Any) -> None:
        self.semaphore = semaphore

    def process(self, request: Request) -> None:
        raise AssertionError("a requeued message must not run")


def state_of(worker: Worker) -> SimpleNamespace:
    boundary = SimpleNamespace(waiting=list, withdraw=lambda _: [], process=worker.process)
    consumer = SimpleNamespace(controller=worker, boundary=boundary, waiting=deque())
    consumer.requeue_log = SimpleNamespace(record=lambda _: None)
    return SimpleNamespace(consumer=consumer)


def test_each_waiting_message_is_requeued_once_and_counted() -> None:
    worker = Worker(SimpleNamespace(_waiting=deque()))
    requests = [Request("a"), Request("b")]
    worker.semaphore._waiting.extend((worker.process, (request,), {}) for request in requests)
    assert requeue_prefetched(state_of(worker)) == {"ok": 2}
    assert [request.rejected for request in requests] == [[True], [True]]
    assert requeue_prefetched(state_of(worker)) == {"ok": 0}


def test_leaves_other_semaphore_waiters_alone() -> None:
    other: tuple[Any, ...] = (print, (), {})
    worker = Worker(SimpleNamespace(_waiting=deque([other])))
    assert requeue_prefetched(state_of(worker)) == {"ok": 0}
    assert list(worker.semaphore._waiting) == [other]


def test_requeues_nothing_on_a_pool_without_a_semaphore() -> None:
    assert requeue_prefetched(state_of(Worker(None))) == {"ok": 0}


def test_importing_the_consumer_registers_the_requeue_command() -> None:
    import clusterkit.runtime._worker.consumer  # noqa: F401, PLC0415 - every worker imports it

    assert Panel.data["give_back"] is requeue_prefetched
