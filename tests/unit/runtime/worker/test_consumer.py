"""The consumer's handling of connections, the watchdog, event flushes and consumer timeouts."""

from __future__ import annotations

import select
import socket
import time
from types import SimpleNamespace
from typing import Any

import gevent.socket
import pytest
from amqp.exceptions import RecoverableConnectionError
from celery import Celery
from celery.concurrency import solo
from celery.exceptions import WorkerShutdown
from celery.worker import state
from kombu import Connection

from clusterkit.runtime.compat.amqp.prefetch import TaskConsumer
from clusterkit.runtime.compat.monitoring.events import FLUSH_DELAY
from clusterkit.runtime.configuration import protect
from clusterkit.runtime.core.config import profiles
from clusterkit.runtime.util.watchdog import watchdog
from clusterkit.runtime.worker import consumer as consumer_module
from clusterkit.runtime.worker import lifecycle
from clusterkit.runtime.worker.consumer import Consumer
from tests.support.fakes.steppedworker import Start, Worker
from tests.support.fakes.workernode import Node
from tests.support.inputs.malformed_messages import Fuzzed

#: Seconds between the timer's notifications of the watchdog, in these tests.
INTERVAL = 0.005


def connect(worker: Worker) -> Any:
    """Connect the worker's consumer to kombu's in-memory transport, as its bootsteps would; return it."""
    consumer = worker.consumer
    consumer.connection = consumer.connect()
    consumer.task_consumer = TaskConsumer(consumer.connection.channel())
    consumer.loop_args()
    return consumer


@pytest.fixture
def notified(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The names of the watchdog's methods that the worker has called."""
    calls: list[str] = []
    monkeypatch.setattr(consumer_module, "WATCHDOG_INTERVAL", INTERVAL)
    for name in ("arm", "beat", "stopping"):
        monkeypatch.setattr(watchdog, name, lambda *_, name=name: calls.append(name))
    return calls


@pytest.mark.parametrize(("pool", "expected"), [("solo", 0), ("threads", 30)])
def test_disables_heartbeats_only_for_the_solo_pool(
    start_worker: Start, pool: str, expected: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker = start_worker(pool)
    heartbeats: list[Any] = []

    def connection_for_read(heartbeat: float) -> Any:
        heartbeats.append(heartbeat)
        return worker.app.connection()

    monkeypatch.setattr(worker.app, "connection_for_read", connection_for_read)
    worker.consumer.connect()
    assert heartbeats == [expected]


def test_a_gevent_worker_keeps_its_broker_connection_timeout(
    start_worker: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(socket, "socket", gevent.socket.socket)  # the patch by which Celery detects gevent
    assert start_worker("gevent").app.conf.broker_connection_timeout == 4


@pytest.mark.parametrize("replaced", [False, True])
def test_a_gevent_loop_restarts_only_when_its_connection_is_lost_or_replaced(
    start_worker: Start, replaced: bool
) -> None:
    consumer = connect(start_worker("gevent"))
    consumer.perform_pending_operations()
    consumer.connection.collect()
    if replaced:  # by another greenlet, without the consumers
        assert consumer.connection.ensure_connection().connected
    with pytest.raises(RecoverableConnectionError):
        consumer.perform_pending_operations()


def test_stops_notifying_the_watchdog_when_no_greenlet_runs(start_worker: Start, notified: list[str]) -> None:
    """The loop spins, as it does on a connection where every read fails at once."""
    worker = start_worker("gevent")

    def iteration_notifies() -> bool:
        notified.clear()
        worker.consumer.perform_pending_operations()
        return notified == ["beat"]

    worker.until(iteration_notifies)
    select.select([], [], [], 4 * INTERVAL)  # blocks all greenlets
    assert not iteration_notifies()
    worker.until(iteration_notifies)


def test_the_timer_of_an_event_loop_notifies_the_watchdog(start_worker: Start, notified: list[str]) -> None:
    start_worker("threads").until(lambda: "beat" in notified)


def test_a_gevent_timer_notifies_the_watchdog_only_once_the_loop_has_stopped(
    start_worker: Start, notified: list[str]
) -> None:
    worker = start_worker("gevent")
    worker.run_for(4 * INTERVAL)
    assert notified == [], "a timer's greenlet also runs while the loop hangs"
    worker.consumer.stop()
    worker.until(lambda: "beat" in notified)


def test_a_blocked_loop_extends_the_watchdog_timeout_on_the_stop_signal(
    start_worker: Start, notified: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    worker = start_worker("gevent")
    worker.run_for(4 * INTERVAL)
    assert "stopping" not in notified
    monkeypatch.setattr(state, "should_stop", 0)  # a warm shutdown: the exit code
    worker.until(lambda: "stopping" in notified)


def test_the_watchdog_starts_after_the_apps_startup(start_worker: Start, notified: list[str]) -> None:
    consumer = connect(start_worker("threads"))
    consumer.init_callback = lambda _: notified.append("worker_ready")
    consumer.on_ready()
    assert notified == ["worker_ready", "arm"]


def test_each_connection_attempt_notifies_the_watchdog_until_the_stop_signal(
    start_worker: Start, notified: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    worker = start_worker("threads")

    def wait(_seconds: float) -> None:
        if len(notified) >= 3:
            monkeypatch.setattr(state, "should_stop", 0)

    monkeypatch.setattr("kombu.utils.functional.sleep", wait)
    with socket.socket() as refuses, pytest.raises(WorkerShutdown):  # noqa: PT012 - the port is needed first
        refuses.bind(("127.0.0.1", 0))
        worker.consumer.ensure_connected(Connection(f"amqp://127.0.0.1:{refuses.getsockname()[1]}"))
    assert notified == ["beat"] * 4


def record_flushes(worker: Worker) -> list[str]:
    flushed: list[str] = []
    worker.consumer.event_dispatcher = SimpleNamespace(flush=lambda: flushed.append("all"))
    return flushed


def test_events_resume_after_a_connection_error_dropped_the_scheduled_flush(start_worker: Start) -> None:
    """An acknowledgement hits a dead connection just before the flush would have been scheduled."""
    worker = start_worker("threads")
    flushed = record_flushes(worker)

    def acknowledge(number: int) -> None:
        raise ConnectionResetError(number)

    for number in range(9_999):  # the hub calls them in any order: one of these is the first
        worker.hub.call_soon(acknowledge, number)
    worker.consumer.on_send_event_buffered()
    with pytest.raises(ConnectionResetError):
        worker.hub.run_once()
    worker.consumer.on_close()
    worker.consumer.on_send_event_buffered()
    worker.until(lambda: flushed)
    assert flushed == ["all"]


def test_flushes_task_events_together_after_a_short_delay(
    start_worker: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker = start_worker("threads")
    flushed = record_flushes(worker)
    for _ in range(3):
        worker.consumer.on_send_event_buffered()
    worker.until(lambda: flushed)
    worker.run_for(2 * FLUSH_DELAY)
    assert flushed == ["all"]
    worker.consumer.on_send_event_buffered()
    worker.until(lambda: len(flushed) == 2)
    monkeypatch.setattr(lifecycle, "FLUSH_DELAY", 3_600)
    worker.consumer.on_send_event_buffered()
    worker.run_for(2 * FLUSH_DELAY)
    assert len(flushed) == 2, "the flush waits for the delay"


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


def test_a_consumer_timeout_cancels_the_tasks_that_were_delivered_first(start_worker: Start) -> None:
    worker = start_worker("unbatched", 5)
    consumer = connect(worker)
    consumer.on_ready()
    worker.send("acked", "early ack", acked="block")
    worker.occupy("recent late with-late other")  # in another order than they arrived
    worker.send("waits")
    worker.until(lambda: len(state.active_requests) == 5 and worker.fate("acked"))
    ages = {"acked": 910, "other": 905, "waits": 901, "late": 900, "with-late": 899.5, "recent": 890}
    for name, age in ages.items():
        message = state.requests[name].message
        message.arrived = time.monotonic() - profiles.MIN_HOLD - age
        message.delivery_info["consumer_tag"] = "2" if name == "other" else "1"
    consumer.task_consumer.on_stopped("1")
    assert {request.id for request in state.active_requests} == {"acked", "recent", "other"}
    for name in ages:
        worker.release(name)
    assert worker.settled("recent other waits") == ["ack"] * 3
