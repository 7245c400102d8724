"""A worker's prefetch count follows the duration of its tasks."""

from __future__ import annotations

import time
from collections import deque
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
from celery import bootsteps
from kombu.asynchronous.semaphore import LaxBoundedSemaphore

from clusterkit.runtime.core.config import profiles
from clusterkit.runtime.worker.invocation import Invocation
from clusterkit.runtime.worker.node import resize
from clusterkit.runtime.worker.node.adaptive_prefetch import MAX_HOLD, AdaptivePrefetch


class Node(SimpleNamespace):
    """The consumer of a worker node with two processes."""

    def __init__(self, multiplier: int = 1) -> None:
        self.prefetch_multiplier, self.initial_prefetch_count = multiplier, 2 * multiplier
        self.controller = SimpleNamespace(concurrency=2, semaphore=LaxBoundedSemaphore(2))
        self.blueprint = SimpleNamespace(state=bootsteps.RUN)
        self.timer = SimpleNamespace(call_repeatedly=lambda *_: None)
        self.connection, self.task_consumer = None, SimpleNamespace(queues=[SimpleNamespace(name="cpu")])
        self.task_consumer.consumers_of = lambda *_: 1
        self.task_consumer.suspended = set()
        self.held: list[Any] = []
        self.unparsed, self.parse_waiting = self.held.copy, list
        self.queried: list[str] = []
        self.depths = SimpleNamespace(query=self.queried.extend, listeners=[])
        self.requeue_log = SimpleNamespace(record=lambda _: None)
        self.soon: list[Any] = []
        self.call_soon = lambda call, *args: self.soon.append(partial(call, *args) if args else call)
        self.waiting: deque[Invocation] = deque()
        self.prefetch = AdaptivePrefetch(self)  # type: ignore[arg-type]
        self.boundary = SimpleNamespace(withdraw=lambda _: [])

    def stall(self, *waiting: Request, consumers: int = 2) -> list[Request]:
        """Queue requests behind long tasks; return those that are not requeued."""
        self.waiting.extend(map(Invocation, waiting))
        self.prefetch.requeue_excess()
        while self.queried:
            self.depths.listeners[0](self.queried.pop(), 0, consumers)
        while self.soon:
            self.soon.pop()()
        return [invocation.request for invocation in self.waiting]

    def second(self, tasks: int, each: float, consumers: int = 2) -> int:
        """Finish ``tasks`` within one second; return the resulting prefetch multiplier."""
        self.prefetch.sample.add(tasks, tasks * each)
        self.prefetch.review()
        while self.queried:
            self.depths.listeners[0](self.queried.pop(), 0, consumers)
        assert self.initial_prefetch_count == 2 * self.prefetch_multiplier
        return self.prefetch_multiplier


class Request:
    """A waiting task with ``deliveries`` earlier deliveries."""

    def __init__(self, deliveries: int | None, waited: float = 0.0) -> None:
        headers = {} if deliveries is None else {"x-delivery-count": deliveries}
        self.message = SimpleNamespace(
            headers=headers, arrived=time.monotonic() - waited, delivery_info={"routing_key": "cpu"}
        )
        self.id, self.requeued = "1", False

    def reject(self, requeue: bool) -> None:
        self.requeued = requeue


@pytest.mark.parametrize(
    ("milliseconds", "multiplier"), [(0.05, 240), (1, 60), (3, 16), (10, 8), (20, 4), (40, 1)]
)
def test_shorter_tasks_raise_the_prefetch(milliseconds: float, multiplier: int) -> None:
    assert Node().second(50, milliseconds / 1_000) == multiplier


@pytest.mark.parametrize(("milliseconds", "multiplier"), [(0.05, 4), (40, 1)])
def test_the_prefetch_stays_within_its_limit(milliseconds, multiplier, monkeypatch):
    monkeypatch.setenv(profiles.MAX_PREFETCH_VARIABLE, "4")
    assert Node().second(50, milliseconds / 1_000) == multiplier


@pytest.mark.parametrize(("max_wait", "multiplier"), [("0.02", 1), ("0.2", 16), ("1", 60)])
def test_a_higher_max_wait_raises_the_prefetch(
    max_wait: str, multiplier: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(profiles.WAIT_VARIABLE, max_wait)
    assert Node().second(50, 0.01) == multiplier


@pytest.mark.parametrize(
    ("milliseconds", "store_wait", "multiplier"),
    [(40, 0.001, 1), (40, 0.005, 2), (30, 0.03, 4), (10, 0.04, 16), (10, 60, 16), (150, 60, 1)],
)
def test_the_prefetch_covers_the_settling_time_up_to_max_wait(
    milliseconds: float, store_wait: float, multiplier: int
) -> None:
    node = Node()
    for seconds in [store_wait, 0] * 20:  # 0 is a task that has stored nothing
        node.prefetch.sample.add_wait(seconds)
    assert node.second(50, milliseconds / 1_000) == multiplier


def test_the_few_tasks_that_a_slow_disk_lets_through_are_enough_to_adapt() -> None:
    node = Node()
    assert node.second(12, 0.001) == 1
    node.prefetch.sample.store_wait = 0.05
    assert node.second(12, 0.001) == 160


def test_too_small_a_sample_leaves_the_prefetch_unchanged() -> None:
    assert Node().second(5, 0.0001) == 1
    assert Node(60).second(2, 0.5) == 60


def test_an_idle_worker_adapts_without_waiting_for_the_periodic_review() -> None:
    node = Node()
    node.prefetch.sample.add(19, 0.002)
    assert node.prefetch_multiplier == 1
    node.prefetch.sample.add(1, 0.0001)
    assert node.prefetch_multiplier == 240


def test_a_review_does_not_discard_the_first_sample_after_an_idle_period() -> None:
    node = Node()
    node.prefetch.review()
    node.controller.semaphore.acquire(lambda: None)
    assert node.second(15, 0.01) == 1
    node.prefetch.sample.add(5, 0.05)
    assert node.prefetch_multiplier == 8


def test_a_burst_of_short_tasks_does_not_raise_the_prefetch_of_a_busy_worker() -> None:
    node = Node()
    node.controller.semaphore.acquire(lambda: None)  # a long task is running
    node.second(5, 0.05)
    node.prefetch.sample.add(100, 0.01)
    assert node.prefetch_multiplier == 1


def test_lowers_the_prefetch_when_tasks_get_longer() -> None:
    node = Node(60)
    assert node.second(20, 0.002) == 60  # a little longer
    assert node.second(20, 0.05) == 1


def test_the_prefetch_of_a_busy_node_shrinks_only_when_the_queue_has_another_consumer() -> None:
    node = Node(60)
    assert node.second(20, 0.05, consumers=1) == 60
    assert node.second(20, 0.05, consumers=2) == 1


@pytest.mark.parametrize(
    ("ready", "held", "finished", "multiplier"),
    [
        pytest.param(0, 1, 0, 1, id="idle"),
        pytest.param(5, 0, 0, 60, id="one queue has a backlog"),
        pytest.param(0, 2, 0, 60, id="tasks have arrived since the query"),
        pytest.param(0, 0, 1, 60, id="a task has run since the query"),
    ],
)
def test_the_only_consumer_resets_its_prefetch_only_while_no_message_is_on_its_way(
    ready: int, held: int, finished: int, multiplier: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("clusterkit.runtime.worker.settle.requeue.reserved_requests", set())
    node = Node(60)
    node.task_consumer.queues += [SimpleNamespace(name="io"), SimpleNamespace(name="paused")]
    node.task_consumer.suspended = {"paused"}
    node.prefetch.review()
    for queue in node.queried:
        node.depths.listeners[0](queue, {"cpu": 0, "io": ready, "paused": 9}[queue], 1)
    node.held += [SimpleNamespace(consumer_tag="1")] * held
    node.prefetch.sample.add(finished, 0.001)
    for call in node.soon:
        call()
    assert node.prefetch_multiplier == multiplier


def test_requeues_tasks_behind_long_ones_and_lowers_the_prefetch() -> None:
    node, waiting = Node(16), [Request(None), Request(1)]
    assert node.stall(*waiting) == []
    assert [request.requeued for request in waiting] == [True, True]
    assert node.prefetch_multiplier == 1
    other = Request(None)
    assert node.stall(other) == [other]


def test_the_only_consumer_keeps_its_prefetched_tasks() -> None:
    node, waiting = Node(16), [Request(None), Request(None)]
    assert node.stall(*waiting, consumers=1) == waiting
    assert node.prefetch_multiplier == 16


def test_the_only_consumer_requeues_before_the_consumer_timeout() -> None:
    assert Node(16).stall(Request(None, waited=MAX_HOLD + 1), Request(None), consumers=1) == []


def test_requeues_the_excess_after_the_prefetch_was_lowered() -> None:
    node = Node(60)
    assert node.second(20, 0.05) == 1
    assert node.stall(*(Request(None) for _ in range(100))) == []


def test_requeues_a_slow_backlog_although_some_tasks_finish() -> None:
    node = Node(60)
    node.waiting.extend(Invocation(Request(None)) for _ in range(100))
    assert node.second(5, 0.05) == 60
    assert not node.soon  # they may have just arrived
    node.second(5, 0.05)
    assert node.soon == [node.prefetch.requeue_excess]


def test_earlier_short_tasks_do_not_raise_the_prefetch_after_a_requeue() -> None:
    node = Node(16)
    node.prefetch.sample.add(500, 0.5)
    node.stall(Request(None))
    node.prefetch.review()
    assert node.prefetch_multiplier == 1


def test_requeues_messages_that_arrive_during_the_prefetch_update(monkeypatch: pytest.MonkeyPatch) -> None:
    node, late = Node(16), Request(None)
    monkeypatch.setattr(resize, "update_prefetch", lambda *_, **__: node.waiting.append(Invocation(late)))
    assert node.stall(Request(None)) == []
    assert late.requeued


def test_a_fixed_prefetch_turns_adaptation_off(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert profiles.current().adapts_prefetch("prefork", 1)
    monkeypatch.setenv(profiles.FIXED_VARIABLE, "1")
    assert not profiles.current().adapts_prefetch("prefork", 1)


def test_does_not_requeue_a_message_that_was_redelivered_three_times() -> None:
    often = Request(3)
    assert Node(16).stall(Request(0), often) == [often]
    assert not often.requeued


def test_the_prefetch_count_of_a_large_pool_fits_the_protocol() -> None:
    node = Node()
    node.controller.concurrency = 500
    node.prefetch.sample.add(10_000, 0.1)
    assert node.initial_prefetch_count == 65_500
