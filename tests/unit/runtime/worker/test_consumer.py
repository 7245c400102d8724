"""The consumer's handling of connections, heartbeats, event flushes and consumer timeouts."""

from __future__ import annotations

import time
from types import SimpleNamespace
from typing import Any

import celery.worker.consumer.consumer
import pytest
from amqp.exceptions import RecoverableConnectionError
from celery import Celery
from celery.concurrency import solo, thread
from fuzz import Fuzzed
from kombu.asynchronous import Hub
from kombu.asynchronous.timer import Timer
from workernode import Node

from clusterkit.runtime._compat.events import FLUSH_DELAY
from clusterkit.runtime._setup import protect
from clusterkit.runtime._util.watchdog import watchdog
from clusterkit.runtime._worker import consumer as consumer_module
from clusterkit.runtime._worker.consumer import Consumer


@pytest.mark.parametrize(("pool", "expected"), [(solo.TaskPool, 0), (thread.TaskPool, 30)])
def test_disables_heartbeats_only_for_the_solo_pool(
    pool: Any, expected: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = protect(Celery("unit", broker="memory://", set_as_current=False))
    hub, controller = Hub(timer=Timer()), SimpleNamespace(use_eventloop=True, _process_task=None)
    consumer = Consumer(None, app=app, pool=pool(app=app), hub=hub, timer=hub.timer, controller=controller)
    heartbeats: list[Any] = []

    def connection_for_read(heartbeat: float) -> Any:
        heartbeats.append(heartbeat)
        return app.connection()

    monkeypatch.setattr(app, "connection_for_read", connection_for_read)
    consumer.connect()
    assert heartbeats == [expected]
    hub.close()


def test_a_gevent_worker_keeps_its_broker_connection_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(celery.worker.consumer.consumer, "_detect_environment", lambda: "gevent")
    app = protect(Celery("unit", broker="memory://", set_as_current=False))
    hub, controller = Hub(timer=Timer()), SimpleNamespace(use_eventloop=True, _process_task=None)
    Consumer(None, app=app, pool=thread.TaskPool(app=app), hub=hub, timer=hub.timer, controller=controller)
    assert app.conf.broker_connection_timeout == 4
    hub.close()


def green_consumer(**connection: Any) -> Consumer:
    """Return a gevent worker's consumer whose loop started on the connection `first`."""
    consumer: Consumer = Consumer.__new__(Consumer)
    consumer.hub = None
    consumer._drain = None
    consumer._pending_operations = []
    consumer._loop_connection = "first"
    consumer._last_timer_tick = time.monotonic()
    consumer.event_dispatcher = None
    consumer.connection = SimpleNamespace(**{"connected": True, "connection": "first", **connection})
    return consumer


def test_a_gevent_loop_continues_on_its_original_connection() -> None:
    green_consumer().perform_pending_operations()


def test_stops_notifying_the_watchdog_when_no_greenlet_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    """The loop spins, as it does on a connection where every read fails at once."""
    beats: list[int] = []
    monkeypatch.setattr(watchdog, "beat", lambda: beats.append(1))
    consumer: Any = green_consumer()
    consumer.perform_pending_operations()
    assert beats == [1]
    consumer._last_timer_tick -= 60
    consumer.perform_pending_operations()
    assert beats == [1]


@pytest.mark.parametrize("lost", [{"connected": False}, {"connection": "reconnected, without consumers"}])
def test_a_gevent_loop_restarts_when_its_connection_is_lost_or_replaced(lost: dict[str, Any]) -> None:
    with pytest.raises(RecoverableConnectionError):
        green_consumer(**lost).perform_pending_operations()


def prefork_consumer(hub: Hub, flushed: list[str]) -> Consumer:
    """Return a prefork worker's consumer on ``hub`` that records its event flushes in ``flushed``."""
    consumer: Consumer = Consumer.__new__(Consumer)
    consumer._drain, consumer._flush_scheduled = None, False
    consumer.hub, consumer.timer, consumer.batches, consumer.slots = hub, hub.timer, None, None
    consumer.controller = consumer.pool = None
    consumer.boundary = SimpleNamespace(withdraw=list)  # type: ignore[assignment]
    consumer.task_buckets, consumer._too_late = {}, []
    consumer.event_dispatcher = SimpleNamespace(flush=lambda: flushed.append("all"))
    return consumer


def run_once(hub: Hub) -> None:
    """Run one iteration of ``hub``: the ready callbacks, then the due timers."""
    next(hub.create_loop())


def test_events_resume_after_a_connection_error_dropped_the_scheduled_flush() -> None:
    """An acknowledgement hits a dead connection just before the flush would have been scheduled."""
    hub, flushed = Hub(timer=Timer()), list[str]()
    consumer = prefork_consumer(hub, flushed)

    def acknowledge(number: int) -> None:
        raise ConnectionResetError(number)

    for number in range(9_999):  # the hub calls them in any order: one of these is the first
        hub.call_soon(acknowledge, number)
    consumer.on_send_event_buffered()
    with pytest.raises(ConnectionResetError):
        run_once(hub)
    consumer.on_close()
    consumer.on_send_event_buffered()
    run_once(hub)
    time.sleep(FLUSH_DELAY * 2)
    run_once(hub)
    assert flushed == ["all"]
    hub.close()


def test_flushes_task_events_together_after_a_short_delay() -> None:
    consumer: Consumer = Consumer.__new__(Consumer)
    soon: list[Any] = []
    flushed: list[str] = []
    consumer._drain, consumer._flush_scheduled = None, False
    consumer.call_soon = lambda act, *args: act(*args)
    consumer.timer = SimpleNamespace(call_after=lambda seconds, act: soon.append((seconds, act)))
    consumer.event_dispatcher = SimpleNamespace(flush=lambda: flushed.append("all"))
    for _ in range(3):
        consumer.on_send_event_buffered()
    [(seconds, flush)] = soon
    assert seconds == FLUSH_DELAY
    flush()
    assert flushed == ["all"]
    consumer.on_send_event_buffered()
    assert len(soon) == 2


@pytest.mark.parametrize(
    ("redelivered", "acquired", "counted", "requeued"),
    [
        (False, 7, None, False),  # headers from another queue
        (True, None, 3, False),  # before RabbitMQ 4.3
        (True, 2, 2, False),
        (True, 1, None, True),
        (True, 2, 1, False),  # requeued once, so it runs now
        (True, 3, 1, True),
    ],
)
def test_requeues_once_for_each_delivery_that_the_broker_did_not_count(
    redelivered: bool, acquired: int | None, counted: int | None, requeued: bool
) -> None:
    headers = {"x-acquired-count": acquired, "x-delivery-count": counted}
    app = protect(Celery("unit", broker="memory://", backend="cache+memory://", set_as_current=False))

    @app.task(name="unit.noop", shared=False)
    def noop() -> None:
        pass

    node = Node(app, solo.TaskPool, Consumer)
    with node.activated():
        node.receive(Fuzzed({"task": "unit.noop", "id": "1", **headers}, b"[[], {}, {}]"), again=redelivered)
        assert node.outcome(1) == ("requeue" if requeued else "ack")


def test_a_consumer_timeout_cancels_the_tasks_that_were_delivered_first(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cancelled: list[str] = []

    def request(
        name: str, tag: str, arrived: float, *, started: float | None = 2_000.0, acknowledged: bool = False
    ) -> Any:
        message = SimpleNamespace(delivery_info={"consumer_tag": tag}, arrived=arrived)
        return SimpleNamespace(
            id=name,
            name="unit.late",
            message=message,
            time_start=started,
            acknowledged=acknowledged,
            cancel=lambda _: cancelled.append(name),
        )

    requests = [
        request("done", "1", 90.0, acknowledged=True),
        request("late", "1", 100.0),
        request("arrived with it, started later", "1", 100.5, started=2_900.0),
        request("arrived later, started first", "1", 110.0, started=1_000.0),
        request("waits", "1", 99.0, started=None),
        request("other consumer", "2", 95.0),
    ]
    monkeypatch.setattr(consumer_module, "snapshot", lambda _: requests)
    consumer: Any = green_consumer()
    consumer.pool = consumer.batches = None
    consumer._cancel_timed_out("1")
    assert cancelled == ["late", "arrived with it, started later"]
