"""A busy worker requeues its waiting tasks only if another worker could run them."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from celery import bootsteps
from celery.worker.state import active_requests

from clusterkit.runtime.worker.invocation import Invocation
from clusterkit.runtime.worker.node import resize
from clusterkit.runtime.worker.node.rebalance import LONG_WAIT, Rebalancer


class Request:
    """A task that arrived from ``queue`` ``seconds`` ago, after ``deliveries`` earlier deliveries."""

    def __init__(self, queue: str, seconds: float = 2 * LONG_WAIT, deliveries: int = 0) -> None:
        self.id, self.requeued = "1", False
        self.message = SimpleNamespace(
            arrived=time.monotonic() - seconds,
            delivery_info={"routing_key": queue},
            headers={"x-delivery-count": deliveries},
        )

    def reject(self, requeue: bool) -> None:
        self.requeued = requeue


class Node(SimpleNamespace):
    """The consumer of a worker whose only greenlet is busy."""

    def __init__(self, queues: tuple[str, ...] = ("io", "mail")) -> None:
        self.blueprint, self.connection, self.qos_global = SimpleNamespace(state=bootsteps.RUN), True, False
        self.controller = SimpleNamespace(semaphore=None)
        self.pool = SimpleNamespace(uses_semaphore=False, limit=1)
        self.waiting: deque[Invocation] = deque()
        self.boundary = SimpleNamespace(waiting=list, withdraw=lambda _: [])
        names = [SimpleNamespace(name=name) for name in queues]
        self.task_consumer = SimpleNamespace(queues=names, paused=set(), consumers_of=lambda *_: 1)
        self.later: list[Any] = []
        self.timer = SimpleNamespace(
            call_repeatedly=lambda *_: None, call_after=lambda _, *call: self.later.append(call)
        )
        self.unparsed = self.parse_waiting = list
        self.queried: list[str] = []
        self.depths = SimpleNamespace(query=self.queried.extend, listeners=[])
        self.requeue_log = SimpleNamespace(record=lambda _: None)
        self.running = Request("io")
        active_requests.add(self.running)
        self.rebalancer = Rebalancer(self)  # type: ignore[arg-type]

    def call_soon(self, call: Any, *args: Any) -> None:
        call(*args)

    def check(self, *waiting: Request, ready: int = 0, consumers: int = 2) -> list[bool]:
        """Queue requests and simulate the broker's reply; return whether each was requeued."""
        self.waiting.extend(map(Invocation, waiting))
        self.rebalancer.check()
        for queue in tuple(self.queried):
            self.depths.listeners[0](queue, ready, consumers)
        assert [each.request for each in self.waiting] == [each for each in waiting if not each.requeued]
        return [each.requeued for each in waiting]

    def paused_later(self) -> set[str]:
        call, args = self.later.pop()
        call(*args)
        return set(self.task_consumer.paused)


@pytest.fixture(autouse=True)
def _no_broker(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(resize, "update_prefetch", lambda _: None)
    yield
    active_requests.clear()


def test_requeues_all_waiting_tasks_of_a_queue_when_one_has_waited_too_long() -> None:
    waiting = Request("mail"), Request("mail", seconds=-60), Request("io", seconds=-60)
    assert Node().check(*waiting) == [True, True, False]


@pytest.mark.parametrize(("ready", "consumers"), [(5, 2), (0, 1)], ids=["all are busy", "only consumer"])
def test_requeues_nothing_unless_another_worker_is_idle(ready: int, consumers: int) -> None:
    assert Node().check(Request("mail"), ready=ready, consumers=consumers) == [False]


def test_does_not_requeue_a_message_that_was_redelivered_three_times() -> None:
    assert Node().check(Request("mail", deliveries=3), Request("mail", deliveries=2)) == [False, True]


def test_a_worker_with_one_queue_does_not_query_the_broker() -> None:
    node = Node(("io",))
    assert (node.check(Request("io")), node.queried) == ([False], [])


def test_resumes_the_queue_when_a_task_finishes_even_if_its_slot_is_reused() -> None:
    node, another = Node(), Request("io")
    node.check(Request("mail"))
    assert node.paused_later() == {"mail"}
    active_requests.remove(node.running)
    active_requests.add(another)
    assert (node.paused_later(), node.later) == (set(), [])


def test_resumes_the_queue_when_the_pool_grows() -> None:
    node = Node()
    node.check(Request("mail"))
    node.pool.limit = 2
    assert node.paused_later() == set()
