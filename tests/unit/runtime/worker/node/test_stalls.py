"""When a queue counts as stalled: a node's samples, on a fake clock and a real store, and the rule."""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from types import SimpleNamespace
from typing import Any

import pytest
from celery.worker import state

from clusterkit.runtime.contract import counters
from clusterkit.runtime.core import task_counters
from clusterkit.runtime.core.config.profiles import PROFILE_VARIABLE
from clusterkit.runtime.core.store.connection import store_client
from clusterkit.runtime.monitor.catalogue import Facts, diagnose
from clusterkit.runtime.monitor.catalogue.observations import Paused, Queues, Reports
from clusterkit.runtime.monitor.queues.statistics import Queue
from clusterkit.runtime.worker.node import stalls
from tests.support.servers.resultstore import Store, running

HOUR = 3_600


@dataclass(eq=False)
class Request:
    """The attributes of a request that a sample reads."""

    type: str
    task: Any = None
    id: str = field(default_factory=lambda: str(uuid.uuid4()))

    @property
    def request_dict(self) -> dict[str, str]:
        return {"id": self.id}


class Node:
    """A node with two slots, which consumes the queue `io`."""

    def __init__(self, store: Any, clock: SimpleNamespace) -> None:
        self.store, self.clock = store, clock
        self.restart()

    def restart(self) -> None:
        self.watch, self.counters = stalls.StallDetector(self.store, "io.b@h1"), task_counters.Counters()

    def report(self) -> counters.Report:
        busy = len(state.active_requests)
        tasks = self.counters.tasks()
        return counters.Report("prefork", "", 2, busy, ("io",), False, tasks, running={"io": busy})

    def after(self, seconds: float) -> counters.Report:
        self.clock.now += seconds
        return replace(self.report(), standstill=self.watch.measure(self.report()))

    def has_run(self, **seconds: float) -> None:
        for name, took in seconds.items():
            self.counters.succeeded(name, took)
        self.after(10)

    def start(self, name: str, number: int = 2, **options: Any) -> None:
        """Replace the running tasks, and take a sample."""
        state.active_requests.clear()
        state.active_requests.update(Request(name, SimpleNamespace(**options)) for _ in range(number))
        state.all_total_count[0] += number
        self.after(10)


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    with running(tmp_path_factory.mktemp("store"), replicated=False) as server:
        yield server


@pytest.fixture
def node(store: Store, monkeypatch: pytest.MonkeyPatch) -> Node:
    store_client(store.file("operator"), retry_for=0).flushall()
    clock = SimpleNamespace(now=1.8e9)
    clock.time = clock.monotonic = lambda: clock.now
    monkeypatch.setattr(stalls, "time", clock)
    for name, value in (("active_requests", set()), ("reserved_requests", set()), ("all_total_count", [0])):
        monkeypatch.setattr(state, name, value)
    return Node(store_client(store.file("worker"), retry_for=0), clock)


def verdict(*reports: counters.Report, ready: int = 516, held: int = 2, paused: str = "") -> str:
    live = Reports.of({f"io@h{number}": report for number, report in enumerate(reports)})
    found = diagnose(Facts(Queues({"io": Queue("io", "quorum", ready, held, 1)}), live, Paused((paused,))))
    return next(("remark" if problem.severity == "remark" else problem.what for problem in found), "")


@pytest.mark.parametrize("task", ["pay", "new"])
def test_a_new_node_whose_tasks_hang_is_reported_after_a_minute(node: Node, task: str) -> None:
    node.has_run(pay=0.2, mail=1.5, nightly=HOUR)
    node.restart()
    node.start(task)
    assert verdict(node.after(50)) == ""
    assert verdict(node.after(10)) == (
        f"queue io has stalled: 516 tasks wait, and none has finished for 1m. All slots run {task}, and runs"
        f" usually take up to {'1s' if task == 'pay' else '2s'}"
    )
    node.start(task)
    assert verdict(node.after(10)) == ""


def test_needs_waiting_tasks_and_every_node_of_an_unpaused_queue(node: Node) -> None:
    node.has_run(pay=0.2)
    node.start("pay")
    stalled, working = node.after(HOUR), replace(node.report(), running={})
    assert verdict(stalled, ready=0) == verdict(stalled, paused="io") == verdict(stalled, working) == ""
    assert "3 tasks wait" in verdict(stalled, ready=0, held=5)
    assert "has stalled" in verdict(stalled, replace(working, final=True), replace(working, queues=()))


@pytest.mark.parametrize("task", ["render", "new"])
def test_hour_long_tasks_are_reported_only_after_three_hours(node: Node, task: str) -> None:
    node.has_run(render=HOUR)
    node.has_run(render=0.1, thumbnail=0.1)
    node.clock.now += 31 * 24 * HOUR
    node.restart()
    node.start(task)
    assert verdict(node.after(2.9 * HOUR)) == ""
    assert "has stalled" in verdict(node.after(0.2 * HOUR))


def test_only_a_remark_without_an_earlier_run_of_the_app(node: Node) -> None:
    node.has_run(**{"clusterkit.probe": 0.01})
    node.start("render")
    assert verdict(node.after(HOUR)) == "remark"


def test_the_time_that_a_node_was_idle_or_had_a_free_slot_does_not_count(node: Node) -> None:
    node.has_run(pay=0.2)
    assert verdict(node.after(HOUR)) == ""
    node.start("pay", 1)
    assert verdict(node.after(HOUR)) == ""
    node.start("pay")
    assert verdict(node.after(10)) == ""


def test_tasks_that_pass_through_to_wait_for_a_rate_limit_are_no_stall(node: Node) -> None:
    node.has_run(pay=0.2)
    for _ in range(10):
        state.reserved_requests.clear()
        state.reserved_requests.update(Request("pay") for _ in range(2))
        assert verdict(node.after(10)) == ""
    assert "has stalled" in verdict(node.after(60)), "the same tasks are still unstarted"


def test_a_requeued_run_has_not_finished(node: Node) -> None:
    node.has_run(pay=0.2)
    node.start("pay")
    for _ in range(6):
        node.counters.went_wrong("pay", "requeued")
        node.counters.went_wrong("pay", "requeued")
        node.start("pay")
    assert "has stalled" in verdict(node.after(10))


@pytest.mark.parametrize("how", ["option", "profile"])
def test_a_task_can_be_slower_than_ever(node: Node, monkeypatch: pytest.MonkeyPatch, how: str) -> None:
    node.has_run(pay=0.2)
    monkeypatch.setenv(PROFILE_VARIABLE, "long-tasks" if how == "profile" else "default")
    node.start("pay", clusterkit_stalled_after=2 * HOUR if how == "option" else None)
    assert verdict(node.after(HOUR)) == ""
    assert "has stalled" in verdict(node.after(3 * HOUR))
