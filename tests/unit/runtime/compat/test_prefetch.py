"""`TaskConsumer` adds and cancels consumers to reach the requested prefetch count."""

from __future__ import annotations

from typing import Any

import pytest
from amqp import spec
from kombu import Queue

from clusterkit.runtime.compat.amqp import prefetch
from clusterkit.runtime.compat.amqp.prefetch import TaskConsumer


class Broker:
    """A fake channel that tracks each consumer's prefetch count."""

    def __init__(self) -> None:
        self.consumers: dict[str, int] = {}
        self.next = 0
        self.callbacks: dict[str, Any] = {}
        self.cancel_callbacks: dict[str, Any] = {}

    def stop(self, tag: str) -> None:
        """Simulate a consumer timeout. The consumer keeps its other messages."""
        self.consumers.pop(tag, None)
        self.callbacks.pop(tag, None)
        self.cancel_callbacks.pop(tag)(tag)

    def basic_qos(self, _size: int, count: int, _global: bool) -> None:
        self.next = count

    def send_method(self, method: Any, _format: str, arguments: Any) -> None:
        assert method == spec.Basic.Qos
        self.basic_qos(*arguments)

    def basic_cancel(self, tag: str, nowait: bool = False) -> None:
        self.consumers.pop(tag, None)


class Tasks(TaskConsumer):
    """A consumer of the queue `cpu` with an initial prefetch count."""

    def __init__(self, broker: Broker, prefetch: int) -> None:
        self._active_tags = {"cpu": "first"}
        self._queues = {"cpu": Consumed("cpu", broker)}
        self._active_queue_no_ack: dict[str, bool] = {}
        self.channel = broker
        self.no_ack = False
        self._live, self._cancelled, self.fits, self.first_prefetch = {}, {}, True, prefetch
        self._fitted, self.paused, self.suspended, self._drained = False, set(), set(), {}
        self.tag_prefix, self._tags = "", iter("abcdefgh")
        broker.consumers["first"] = prefetch
        self.on_stopped = lambda _: None
        self._watch("first")
        self.taken: list[Any] = []
        self._receive_callback = self.taken.append


class Consumed(Queue):
    """A fake queue that registers its consumers with `Broker`."""

    def __init__(self, name: str, broker: Broker) -> None:
        super().__init__(name)
        self.broker = broker

    def consume(self, tag: str, *_: Any, **__: Any) -> None:
        self.broker.consumers[tag] = self.broker.next


@pytest.fixture
def broker() -> Broker:
    return Broker()


def test_paused_queue_has_no_consumer_until_resumed(broker: Broker) -> None:
    tasks = Tasks(broker, 2)
    assert tasks.consumers_of("cpu", {}) == 1
    tasks.paused.add("cpu")
    tasks.fit(2, {"first": 2})
    assert (broker.consumers, tasks.fits) == ({}, True)
    tasks.paused.clear()
    tasks.fit(2, {})
    assert list(broker.consumers.values()) == [2]


def test_a_cancelled_consumer_counts_until_the_broker_has_its_last_acknowledgement(
    broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prefetch, "_SETTLE_TIME", 3_600)
    tasks = Tasks(broker, 2)
    tasks.fit(8, {})
    tasks.fit(2, {})
    assert [tasks.consumers_of("cpu", held) for held in ({"a": 1}, {"a": 0})] == [2, 2]
    monkeypatch.setattr(prefetch, "_SETTLE_TIME", 0)
    assert tasks.consumers_of("cpu", {}) == 1


def test_resizing_adds_or_cancels_a_consumer(broker: Broker) -> None:
    tasks = Tasks(broker, 2)
    tasks.fit(8, {"first": 2})
    assert (broker.consumers, tasks.fits) == ({"first": 2, "a": 6}, True)
    tasks.fit(2, {"first": 2})
    assert (broker.consumers, tasks.fits) == ({"first": 2}, True)


def test_no_consumer_is_added_while_too_many_messages_are_held(broker: Broker) -> None:
    tasks = Tasks(broker, 2)
    tasks.fit(8, {"first": 2})
    tasks.fit(2, {"first": 1, "a": 1})
    assert (broker.consumers, tasks.fits) == ({}, False)
    tasks.fit(2, {"a": 1})
    assert (broker.consumers, tasks.fits) == ({"b": 1}, False)
    tasks.fit(2, {"b": 1})
    assert (broker.consumers, tasks.fits) == ({"b": 1, "c": 1}, True)


def test_messages_of_cancelled_consumers_count_until_settled(broker: Broker) -> None:
    tasks = Tasks(broker, 8)
    tasks.fit(3, {"first": 8})
    assert (broker.consumers, tasks.fits) == ({}, False)
    tasks.fit(3, {"first": 2})
    assert (broker.consumers, tasks.fits) == ({"a": 1}, False)
    tasks.fit(3, {"a": 1})
    assert (broker.consumers, tasks.fits) == ({"a": 1, "b": 2}, True)


@pytest.mark.parametrize("limit", [1, 2, 3])
def test_reaches_the_prefetch_count_within_the_limit_on_consumers(broker: Broker, limit: int) -> None:
    tasks = Tasks(broker, 2)
    tasks.max_consumers, tasks._tags = limit, map(str, range(99))
    for wanted in (4, 8, 16, 32, 64):
        tasks.fit(wanted, dict(broker.consumers))  # every consumer is saturated
        assert (len(broker.consumers) <= limit, sum(broker.consumers.values())) == (True, wanted)
    before = dict(broker.consumers)
    tasks.fit(64, dict.fromkeys(map(str, range(99)), 1))
    assert (broker.consumers, tasks.fits) == (before, True)


def test_long_tasks_of_a_cancelled_consumer_do_not_exhaust_the_limit(broker: Broker) -> None:
    tasks = Tasks(broker, 64)
    tasks.max_consumers = 2
    for running in reversed(range(1, 10)):
        tasks.fit(8, {"first": running})
        assert len(broker.consumers) <= 2
    assert (sum(broker.consumers.values()), tasks.fits) == (8, True)


def test_cancel_removes_all_consumers(broker: Broker) -> None:
    tasks = Tasks(broker, 2)
    tasks.fit(8, {})
    tasks.cancel()
    assert broker.consumers == {}


def test_readded_queue_gets_the_current_prefetch(broker: Broker) -> None:
    tasks = Tasks(broker, 2)
    tasks.fit(120, {})
    tasks.fit(2, {})
    tasks.cancel_by_queue("cpu")
    tasks._queues["cpu"] = Consumed("cpu", broker)
    tasks.consume()
    assert list(broker.consumers.values()) == [2]
    tasks.fit(3, {})
    assert list(broker.consumers.values()) == [2, 1]


def test_consumer_stopped_by_the_broker_is_replaced(broker: Broker) -> None:
    tasks = Tasks(broker, 3)
    broker.stop("first")
    assert not tasks.fits
    tasks.fit(3, {"first": 2})  # the late task, and one beside it
    assert (broker.consumers, tasks.fits) == ({"a": 1}, False)
    broker.stop("first")  # the other one is late, too
    tasks.fit(3, {})
    assert (broker.consumers, tasks.fits) == ({"a": 1, "b": 2}, True)


def test_logs_both_causes_of_a_stopped_consumer(broker: Broker, caplog: pytest.LogCaptureFixture) -> None:
    Tasks(broker, 1)
    broker.stop("first")
    assert "consumer timeout" in caplog.text
    assert "queue was deleted" in caplog.text


def test_consumer_stopped_during_a_cancel_is_counted(broker: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    tasks = Tasks(broker, 2)
    tasks.fit(8, {})
    monkeypatch.setattr(broker, "basic_cancel", lambda _: broker.stop("first"))
    tasks.fit(2, {})
    monkeypatch.undo()
    tasks.fit(2, {"first": 1})
    assert not tasks.fits


def test_resumed_consumer_delivers_its_message_and_is_cancelled(broker: Broker) -> None:
    tasks = Tasks(broker, 1)
    broker.stop("first")
    tasks.fit(1, {})
    broker.consumers["first"] = 1  # its late message was settled
    broker.callbacks["first"]("message")
    assert (broker.consumers, tasks.taken) == ({"a": 1}, ["message"])
