"""On gevent, a task runs without a built request, and whoever uses the request finds an ordinary one."""

from __future__ import annotations

import contextlib
import itertools
import json
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from celery.worker import state

from clusterkit.runtime.compat.amqp import wire
from clusterkit.runtime.compat.monitoring.events import GreenDispatcher
from clusterkit.runtime.core.task_counters import counters
from clusterkit.runtime.worker.lazy_requests import LazyRequest, LazyRequests
from clusterkit.runtime.worker.lifecycle import Request
from tests.support.fakes import amqpsocket
from tests.support.fakes.steppedworker import Start, Worker

LIFE = ["task-received", "task-started", "task-succeeded"]


class Green:
    """A gevent worker with one slot, whose messages arrive on a socket."""

    def __init__(self, worker: Worker, broker: Any, channel: Any, events: Any) -> None:
        self.worker, self._broker, self._channel, self._tags = worker, broker, channel, itertools.count(1)
        self.consumer = consumer = worker.consumer
        consumer.event_dispatcher = GreenDispatcher(events, app=worker.app)
        consumer.event_dispatcher._start_sender = list  # so that the events stay in `waiting`
        consumer.task_consumer = SimpleNamespace(channel=channel, _receive_callback=print, accept=None)
        consumer.acks, consumer.qos_global = wire.Acks(lambda _: None), False
        channel.callbacks = {"tasks": print}
        lazy = LazyRequests(consumer, consumer.slots.submit)
        wire.Splitter(consumer.task_consumer, consumer.acks, lazy.task_named, lazy.submit, ())

    def deliver(self, name: str, action: str = "", task: str = "short") -> Any:
        """Deliver a message, and return its request."""
        self._broker.sendall(amqpsocket.frames(self.worker._call(name, task, action), next(self._tags)))
        wire.read_messages(self._channel.connection, None)
        return state.requests[name]

    def start(self, name: str, task: str = "short") -> Any:
        """Deliver a task that blocks, wait until it runs, and return its request."""
        request = self.deliver(name, "block", task)
        self.worker.until(lambda: name in self.worker.runs)
        return request

    def finish(self, name: str) -> None:
        self.worker.release(name)
        self.worker.until(lambda: name not in state.requests)

    def events(self, name: str) -> list[str]:
        entries = (entry for entry, _ in self.consumer.event_dispatcher.waiting)
        events = (json.loads(entry) if isinstance(entry, str) else entry for entry in entries)
        return [event["type"] for event in events if event["uuid"] == name]

    def acks(self) -> list[tuple[int, ...]]:
        """Return the delivery tag and the flag `multiple` of each new acknowledgement."""
        return [wire._ACK_FRAME.unpack(frame)[5:7] for frame in self.consumer.acks._frames()]


@pytest.fixture
def green(start_worker: Start) -> Iterator[Green]:
    worker = start_worker("gevent")
    with amqpsocket.connected() as (broker, channel), contextlib.closing(worker.app.connection()) as events:
        yield Green(worker, broker, channel, events)


def runs_counted() -> tuple[int, int]:
    counts = counters.tasks().get("short")
    return (counts.started, counts.succeeded) if counts else (0, 0)


def test_a_running_task_is_visible_and_succeeds_without_a_built_request(green: Green) -> None:
    request = green.start("gate")
    assert [(each.id, each.name, bool(each.time_start)) for each in state.active_requests] == [
        ("gate", "short", True)
    ]
    assert (green.events("gate"), green.acks()) == (LIFE[:2], [])
    green.finish("gate")
    assert type(request) is LazyRequest
    assert (green.events("gate"), green.acks(), set(state.active_requests)) == (LIFE, [(1, True)], set())
    assert green.consumer.fast_path_count == 1


@pytest.mark.parametrize("moment", ["waiting", "running", "finished", "never"])
def test_a_task_is_reported_and_acknowledged_once_whenever_its_request_is_used(
    green: Green, moment: str
) -> None:
    def use_at(now: str) -> None:
        if now == moment:
            assert request.info()["args"][1:] == ["gate", "block"]
            assert type(request) is Request
            assert (request.acknowledged, bool(request.worker_pid)) == (now == "finished", now != "waiting")

    started, succeeded = runs_counted()
    request = green.deliver("gate", "block")
    use_at("waiting")
    green.worker.until(lambda: green.worker.runs)
    use_at("running")
    green.finish("gate")
    assert green.acks() == [(1, True)]
    use_at("finished")
    green.deliver("next")
    green.finish("next")
    assert (green.events("gate"), green.acks()) == (LIFE, [(2, True)])
    assert runs_counted() == (started + 2, succeeded + 2)


@pytest.mark.parametrize(("action", "event"), [("retry", "task-retried"), ("ignore", "task-ignored")])
def test_the_request_handles_any_outcome_but_a_success(green: Green, action: str, event: str) -> None:
    green.deliver("gate", action)
    green.finish("gate")
    assert (green.events("gate"), green.acks()) == ([*LIFE[:2], event], [(1, True)])


def test_a_running_task_can_be_terminated(green: Green) -> None:
    green.start("gate").terminate(green.worker.pool)
    green.worker.until(lambda: "task-revoked" in green.events("gate"))
    assert (green.events("gate"), green.acks()) == ([*LIFE[:2], "task-revoked"], [(1, True)])


def test_a_waiting_task_whose_id_is_revoked_does_not_start(green: Green) -> None:
    green.start("gate")
    green.deliver("late")
    state.revoked.add("late")
    green.finish("gate")
    green.finish("late")
    assert (green.worker.runs, green.events("late")) == (["gate"], ["task-received", "task-revoked"])


def test_an_attribute_that_is_set_on_a_running_request_takes_effect(green: Green) -> None:
    green.start("gate").acknowledged = True  # as when the message was requeued at the stop timeout
    green.finish("gate")
    assert green.acks() == []
