"""What the consumer refuses before Celery sees it."""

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
def test_only_a_pool_that_keeps_the_loop_from_its_heartbeats_has_none(
    pool: Any, expected: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = protect(Celery("unit", broker="memory://", set_as_current=False))
    hub, controller = Hub(timer=Timer()), SimpleNamespace(use_eventloop=True, _process_task=None)
    consumer = Consumer(None, app=app, pool=pool(app=app), hub=hub, timer=hub.timer, controller=controller)
    asked: list[Any] = []

    def connection_for_read(heartbeat: float) -> Any:
        asked.append(heartbeat)
        return app.connection()

    monkeypatch.setattr(app, "connection_for_read", connection_for_read)
    consumer.connect()
    assert asked == [expected]
    hub.close()


def test_a_gevent_worker_does_not_wait_for_ever_for_a_broker_that_says_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(celery.worker.consumer.consumer, "_detect_environment", lambda: "gevent")
    app = protect(Celery("unit", broker="memory://", set_as_current=False))
    hub, controller = Hub(timer=Timer()), SimpleNamespace(use_eventloop=True, _process_task=None)
    Consumer(None, app=app, pool=thread.TaskPool(app=app), hub=hub, timer=hub.timer, controller=controller)
    assert app.conf.broker_connection_timeout == 4
    hub.close()


def looping(**connection: Any) -> Consumer:
    """A gevent worker's consumer in its loop, which began on the connection `first`."""
    consumer: Consumer = Consumer.__new__(Consumer)
    consumer.hub = None
    consumer._drain = None
    consumer._pending_operations = []
    consumer._loop_connection = "first"
    consumer._last_timer_tick = time.monotonic()
    consumer.event_dispatcher = None
    consumer.connection = SimpleNamespace(**{"connected": True, "connection": "first", **connection})
    return consumer


def test_a_green_worker_goes_on_while_its_connection_is_the_one_it_began_on() -> None:
    looping().perform_pending_operations()


def test_a_green_worker_whose_greenlets_do_not_run_is_not_alive(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its loop turns without end, as on a connection that fails at once each time it is read."""
    signs: list[int] = []
    monkeypatch.setattr(watchdog, "beat", lambda: signs.append(1))
    consumer: Any = looping()
    consumer.perform_pending_operations()
    assert signs == [1]
    consumer._last_timer_tick -= 60
    consumer.perform_pending_operations()
    assert signs == [1]


@pytest.mark.parametrize("lost", [{"connected": False}, {"connection": "made anew, without consumers"}])
def test_a_green_worker_whose_connection_was_replaced_begins_again(lost: dict[str, Any]) -> None:
    with pytest.raises(RecoverableConnectionError):
        looping(**lost).perform_pending_operations()


def gathering(hub: Hub, flushed: list[str]) -> Consumer:
    """A prefork worker's consumer in the loop of ``hub``, whose events leave into ``flushed``."""
    consumer: Consumer = Consumer.__new__(Consumer)
    consumer._drain, consumer._flush_scheduled = None, False
    consumer.hub, consumer.timer, consumer.batches, consumer.slots = hub, hub.timer, None, None
    consumer.controller = consumer.pool = None
    consumer.boundary = SimpleNamespace(withdraw=list)  # type: ignore[assignment]
    consumer.task_buckets, consumer._too_late = {}, []
    consumer.event_dispatcher = SimpleNamespace(flush=lambda: flushed.append("all"))
    return consumer


def turn(hub: Hub) -> None:
    """Have ``hub`` do what one turn of its loop does: what was to be called soon, then the timers due."""
    next(hub.create_loop())


def test_events_leave_again_after_a_connection_was_lost_at_the_worst_moment() -> None:
    """An acknowledgement finds the broker dead, just before the flush of events would have been planned."""
    hub, flushed = Hub(timer=Timer()), list[str]()
    consumer = gathering(hub, flushed)

    def acknowledge(number: int) -> None:
        raise ConnectionResetError(number)

    for number in range(9_999):  # the hub calls them in any order: one of these is the first
        hub.call_soon(acknowledge, number)
    consumer.on_send_event_buffered()
    with pytest.raises(ConnectionResetError):
        turn(hub)
    consumer.on_close()
    consumer.on_send_event_buffered()
    turn(hub)
    time.sleep(FLUSH_DELAY * 2)
    turn(hub)
    assert flushed == ["all"]
    hub.close()


def test_events_of_tasks_are_sent_together_a_moment_after_the_first() -> None:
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
        (False, 7, None, False),  # written in another queue
        (True, None, 3, False),  # before RabbitMQ 4.3
        (True, 2, 2, False),
        (True, 1, None, True),
        (True, 2, 1, False),  # it went back, and now runs
        (True, 3, 1, True),
    ],
)
def test_each_delivery_that_did_not_count_is_followed_by_one_that_does(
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


def test_of_a_stopped_consumers_tasks_those_end_whose_messages_came_first(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    ended: list[str] = []

    def request(
        name: str, tag: str, arrived: float, *, began: float | None = 2_000.0, acknowledged: bool = False
    ) -> Any:
        message = SimpleNamespace(delivery_info={"consumer_tag": tag}, arrived=arrived)
        return SimpleNamespace(
            id=name,
            name="unit.late",
            message=message,
            time_start=began,
            acknowledged=acknowledged,
            cancel=lambda _: ended.append(name),
        )

    requests = [
        request("done", "1", 90.0, acknowledged=True),
        request("late", "1", 100.0),
        request("came with it and began later", "1", 100.5, began=2_900.0),
        request("came later and began first", "1", 110.0, began=1_000.0),
        request("waits", "1", 99.0, began=None),
        request("another's", "2", 95.0),
    ]
    monkeypatch.setattr(consumer_module, "snapshot", lambda _: requests)
    consumer: Any = looping()
    consumer.pool = consumer.batches = None
    consumer._cancel_timed_out("1")
    assert ended == ["late", "came with it and began later"]
