"""A reader delivers all ready messages or raises an error."""

from __future__ import annotations

from collections import deque
from types import SimpleNamespace
from typing import Any

import amqp
import pytest

from clusterkit.runtime.errors import ClusterUnreachableError
from clusterkit.runtime.monitor.queues import messages
from clusterkit.runtime.monitor.queues.messages import Reader


class Broker:
    """A queue that reports ``ready`` messages and delivers ``sent`` of them, up to the prefetch count."""

    def __init__(self, ready: int, sent: int) -> None:
        self.ready, self.window, self.unacknowledged = ready, 0, 0
        self.waiting = deque(range(1, sent + 1))

    def channel(self) -> Any:
        return self

    def queue_declare(self, *_: Any, passive: bool) -> Any:
        return SimpleNamespace(message_count=self.ready)

    def basic_qos(self, _size: int, count: int, _global: bool) -> None:
        self.window = count

    def basic_consume(self, _queue: str, callback: Any) -> None:
        self.callback = callback

    def basic_cancel(self, _tag: str) -> None:
        self.waiting.clear()

    def basic_ack(self, _tag: int, multiple: bool) -> None:
        self.unacknowledged = 0 if multiple else self.unacknowledged - 1

    def drain_events(self, timeout: float) -> None:
        if not self.waiting or self.unacknowledged >= self.window:
            raise TimeoutError
        self.unacknowledged += 1
        message = amqp.Message(b"")
        message.delivery_info = {
            "exchange": "",
            "routing_key": "cpu",
            "delivery_tag": self.waiting.popleft(),
        }
        self.callback(message)


@pytest.fixture(autouse=True)
def _short_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(messages, "_DELIVERY_TIMEOUT", 0.01)


def reader(broker: Broker, window: int = 10) -> Reader:
    connection: Any = broker
    return Reader(connection, "cpu", window)


def test_reads_more_messages_than_the_prefetch_count() -> None:
    with reader(Broker(25, 25), window=10) as found:
        for message in found.messages(found.ready):
            found.remove(message, all_before=message.tag % 5 == 0)
    assert message.tag == 25


def test_reports_a_broker_that_stops_delivering() -> None:
    with reader(Broker(3, 2)) as found:
        messages = found.messages(found.ready)
        assert [next(messages).tag, next(messages).tag] == [1, 2]
        with pytest.raises(ClusterUnreachableError, match="delivered 2 of 3 messages from queue cpu"):
            next(messages)


def test_stops_at_the_prefetch_limit_without_waiting(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(messages, "_DELIVERY_TIMEOUT", 3600)
    with reader(Broker(3, 3), window=2) as found:
        assert [message.tag for message in found.messages(found.ready)] == [1, 2]
