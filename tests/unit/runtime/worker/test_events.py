"""Events are grouped into messages. On gevent and eventlet they are sent in order, in the background."""

from __future__ import annotations

import contextlib
import json
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import pytest
from celery import Celery
from celery.events import EventDispatcher

from clusterkit.runtime.compat.monitoring import events
from clusterkit.runtime.compat.monitoring.events import BufferedDispatcher, GreenDispatcher


class Producer:
    """A fake producer that can block or fail."""

    def __init__(self) -> None:
        self.sent: list[str] = []
        self.messages = 0
        self.unblocked = threading.Event()
        self.unblocked.set()
        self.failures = 0
        self.revived = 0

    def publish(self, event: Any, routing_key: str, **_: Any) -> None:
        self.unblocked.wait(60)
        if self.failures:
            self.failures -= 1
            raise ConnectionError("gone")
        together = event if isinstance(event, list) else [event]
        assert (routing_key == "task.multi") == isinstance(event, list)
        self.sent += [each["type"] for each in together]
        self.messages += 1

    def revive(self, _: Any) -> None:
        self.revived += 1


@pytest.fixture
def producers(monkeypatch: pytest.MonkeyPatch) -> list[Producer]:
    made: list[Producer] = []

    def make(*_: Any, **__: Any) -> Producer:
        made.append(Producer())
        return made[-1]

    monkeypatch.setattr("celery.events.dispatcher.Producer", make)
    monkeypatch.setattr(events, "_RECONNECT_DELAY", 0.01)
    return made


def dispatcher(groups: tuple[str, ...] = ()) -> GreenDispatcher:
    app = Celery("unit", broker="memory://", set_as_current=False)
    return GreenDispatcher(app.connection_for_write(), app=app, hostname="io@h1", groups=groups)


def wait_for(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def test_sends_events_in_order(producers: list[Producer]) -> None:
    sender = dispatcher()
    for number in range(100):
        sender.send(f"task-{number}", uuid="1")
    wait_for(lambda: producers[0].sent == [f"task-{number}" for number in range(100)])


@pytest.mark.parametrize(
    "options", [{}, {"timestamp": 5.0}, {"blind": True}, {"retry": True, "retry_policy": {}}, {"Event": dict}]
)
def test_an_event_has_the_fields_of_celerys(options: dict[str, Any], producers: list[Producer]) -> None:
    if "Event" in options:
        options = {"Event": lambda kind, **fields: {"type": kind, "timestamp": 0, **fields, "own": True}}
    stock = EventDispatcher(app=Celery(broker="memory://", set_as_current=False), hostname="io@h1")
    sent: list[dict[str, Any]] = []
    stock._publish = lambda event, *_, **__: sent.append(event)
    stock.send("task-started", uuid="1", **options)
    with one_flush() as sender:
        sender.send("task-started", uuid="1", **options)
        ((event, _),) = sender.waiting
    assert event == sent[0] | {"timestamp": options.get("timestamp", event["timestamp"])}
    wait_for(lambda: producers[-1].sent == ["task-started"])


@contextlib.contextmanager
def one_flush() -> Iterator[GreenDispatcher]:
    """Yield a dispatcher whose flush delay lasts until the end of the block."""
    sender, over = dispatcher(), threading.Event()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(events, "time", SimpleNamespace(**vars(time) | {"sleep": lambda _: over.wait(60)}))
        yield sender
    over.set()


def test_groups_task_events_but_sends_worker_events_separately(producers: list[Producer]) -> None:
    names = ["task-received", "task-started", "worker-heartbeat", "task-succeeded", "task-received"]
    with one_flush() as sender:
        for name in names:
            sender.send(name)
    wait_for(lambda: producers[0].sent == names)
    assert producers[0].messages == 3


def test_limits_the_number_of_events_per_message(producers: list[Producer]) -> None:
    with one_flush() as sender:
        for _ in range(250):
            sender.send("task-received")
    wait_for(lambda: len(producers[0].sent) == 250)
    assert producers[0].messages == 3


def test_the_buffered_dispatcher_sends_300_events_per_message(producers: list[Producer]) -> None:
    app = Celery("unit", broker="memory://", set_as_current=False)
    sender = BufferedDispatcher(app.connection_for_write(), app=app, hostname="cpu@h1", buffer_group=["task"])
    for _ in range(750):
        sender.send("task-received")
    assert (producers[0].messages, len(producers[0].sent)) == (2, 600)
    sender.flush()
    assert len(producers[0].sent) == 750


@pytest.mark.parametrize("options", [{}, {"groups": ["worker"]}, {"groups": ["task"]}, {"enabled": False}])
def test_buffers_the_same_task_events_as_celery(options: dict[str, Any]) -> None:
    def buffered(kind: Any) -> list[dict[str, Any]]:
        app = Celery("unit", broker="memory://", set_as_current=False)
        sender = kind(app.connection_for_write(), app=app, buffer_group=["task"], **options)
        sender.send("task-started", uuid="1")
        sender.send("task-custom", retry=True, timestamp=1.0)
        sender.send("task-succeeded", uuid="1", timestamp=2.0)
        return [event | {"timestamp": min(event["timestamp"], 3)} for event in sender._group_buffer["task"]]

    assert buffered(BufferedDispatcher) == buffered(EventDispatcher)


def test_a_pool_thread_leaves_the_event_connection_to_the_loop(producers: list[Producer]) -> None:
    app, wakeups = Celery("unit", broker="memory://", set_as_current=False), list[None]()
    sender = BufferedDispatcher(
        app.connection_for_write(),
        app=app,
        buffer_group=["task"],
        on_send_buffered=lambda: wakeups.append(None),
    )
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(sender.send, ["task-started"] * 750))
    assert (producers[0].messages, len(wakeups)) == (0, 750)
    sender.flush()
    assert (producers[0].messages, len(producers[0].sent)) == (3, 750)


def test_does_not_send_events_of_disabled_groups(producers: list[Producer]) -> None:
    sender = dispatcher(("worker",))
    sender.send("task-started")
    sender.send("worker-heartbeat")
    wait_for(lambda: producers[0].sent == ["worker-heartbeat"])


def test_a_stuck_event_blocks_neither_the_caller_nor_later_events(
    producers: list[Producer], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(events, "_STUCK_AFTER", 0.05)
    sender = dispatcher()
    stuck = producers[0]
    stuck.unblocked.clear()
    sender.send("worker-heartbeat")
    sender.send("task-started")
    assert not stuck.sent, "send() did not block"
    wait_for(lambda: bool(sender._sending_since))
    time.sleep(0.1)
    sender.reconnect_if_stuck()
    wait_for(lambda: producers[-1].sent == ["task-started"])
    assert producers[-1] is not stuck
    stuck.unblocked.set()


def test_resends_failed_events_after_reconnecting(
    producers: list[Producer],
) -> None:
    sender = dispatcher()
    producers[0].failures = 2
    sender.send("task-started")
    sender.send("task-succeeded")
    wait_for(lambda: producers[0].sent == ["task-started", "task-succeeded"])
    assert producers[0].revived == 2


def test_the_next_dispatcher_sends_the_remaining_events(producers: list[Producer]) -> None:
    before = dispatcher()
    producers[0].unblocked.clear()
    before.send("worker-heartbeat")  # blocks in the sender
    wait_for(lambda: not before.waiting)
    before.send("task-started")
    before.disable()
    after = dispatcher()
    after.extend_buffer(before)
    producers[0].unblocked.set()
    wait_for(lambda: producers[1].sent == ["task-started"])


def test_a_stopping_worker_sends_its_last_events(
    producers: list[Producer], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(events, "_SHUTDOWN_TIMEOUT", 60.0)
    sender = dispatcher()
    sender.send("worker-offline")
    sender.disable()
    wait_for(lambda: producers[0].sent == ["worker-offline"])
    sender.send("worker-heartbeat")
    assert not sender.waiting


def test_hides_the_event_connection_from_the_event_loop(producers: list[Producer]) -> None:
    """The loop would consume the sender's replies, and wait 0.1 s after each message."""
    assert dispatcher().connection is None


def test_splits_encoded_events_by_size() -> None:
    large = "x" * events._MAX_ENCODED
    assert list(events._split_by_size([large, "a", "b", large, "c"])) == [[large, "a"], ["b", large], ["c"]]


def test_encoded_and_ordinary_events_keep_their_order_across_a_reconnect() -> None:
    app, sent = Celery(broker="memory://", set_as_current=False), list[str]()
    with app.connection_for_write() as connection:
        old, new = (events.BufferedDispatcher(connection, app=app, buffer_group=["task"]) for _ in range(2))
        old.send("task-retried")
        old.task_events.append('{"type": "task-succeeded"}')
        old.send("task-failed")
        new.extend_buffer(old)
        new.producer.publish = lambda body, **_: sent.extend(event["type"] for event in json.loads(body))
        new.flush()
    assert sent == ["task-retried", "task-succeeded", "task-failed"]
