"""Estimates of queue wait and of the number of hosts needed."""

from __future__ import annotations

import math
from dataclasses import replace
from types import SimpleNamespace
from typing import TYPE_CHECKING

import pytest

from clusterkit.ops.health import demand
from clusterkit.ops.health.demand import Demand, Sample
from clusterkit.ops.remote.management import Broker
from clusterkit.runtime._queues import overview
from clusterkit.runtime._store.connection import store_client
from clusterkit.runtime.contract import counters
from clusterkit.runtime.contract.counters import Counts, Histogram, Report

if TYPE_CHECKING:
    from livecluster import LiveCluster

LIVE = {"worker_nodes": [{"name": "both", "queues": ["default", "io"]}, {"name": "cpu", "queues": ["cpu"]}]}


def report(started: int, run_time: float, busy: int = 4) -> Report:
    finished = started - busy
    counts = Counts(started=started, succeeded=finished, ran=Histogram(finished * run_time))
    return Report("prefork", "", 4, busy, ("cpu",), final=False, tasks={"work": counts})


def of_two_hosts(now: Report, rate: float, waiting: tuple[int, int]) -> Demand:
    samples = [Sample({"cpu": tasks}, {"cpu@h1": now, "cpu.b@h2": now}, {"cpu": rate}) for tasks in waiting]
    return demand.of("cpu", ["cpu"], samples)


def test_the_wait_is_that_of_queue_list_if_a_node_has_other_queues(
    live: LiveCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node starts 45 tasks a second, but only 10 of them come from the queue with the backlog."""
    items = [
        {"name": name, "messages_ready": ready, "consumers": 1}
        | {"message_stats": {"ack_details": {"avg_rate": rate}}}
        for name, ready, rate in (("default", 450, 10), ("io", 70, 35))
    ]
    worker, clock = store_client(live.file("worker"), retry_for=0), [0.0]

    def work(seconds: float) -> None:
        clock[0] += seconds
        counters.write(worker, "both@localhost", replace(report(45 * int(clock[0]), 0.1), queues=queues))

    queues = ("default", "io")
    work(10)
    monkeypatch.setattr(demand, "time", SimpleNamespace(sleep=work, monotonic=lambda: clock[0]))
    monkeypatch.setattr(Broker, "get", lambda *_: items)  # real rates never hold still
    (found,) = (node for node in demand.watch(live.model) if node.node == "both")
    listed = overview.read(lambda _: items, store_client(live.file("flower"), retry_for=0), queues, "/")
    assert found.wait == max(queue["wait"] for queue in listed["queues"]) == 45


@pytest.mark.parametrize(
    ("now", "rate", "waiting", "wait", "more"),
    [
        pytest.param(report(220, 1), 8, (800, 900), 100, 0, id="a backlog that is soon done"),
        pytest.param(report(220, 1), 8, (3_200, 3_200), 400, 1, id="a third too slow"),
        pytest.param(report(220, 1), 8, (80_000, 80_000), 10_000, 2, id="twice as many at most"),
        pytest.param(report(220, 1), 8, (0, 80_000), 0, 0, id="tasks that have just come"),
        pytest.param(report(10, 120), 0, (2, 2), 30, 0, id="few of two minutes"),
        pytest.param(report(11, 3_600), 0, (2, 2), 900, 2, id="few of an hour"),
        pytest.param(report(4, 0), 0, (1, 1), math.inf, 1, id="one behind the very first"),
        pytest.param(report(25, 1, 1), 1, (900, 900), 900, 0, id="slots are free"),
    ],
)
def test_adds_hosts_according_to_the_expected_wait(
    now: Report, rate: float, waiting: tuple[int, int], wait: float, more: int
) -> None:
    found = of_two_hosts(now, rate, waiting)
    assert found.wait == pytest.approx(wait)
    assert found.more_hosts(300) == more


@pytest.mark.parametrize(
    ("busy", "capacity", "waiting", "spare"),
    [(1, 4, 0, True), (2, 4, 0, False), (4, 16, 0, True), (1, 4, 400, False)],
)
def test_host_is_spare_if_the_others_have_capacity_or_can_grow(
    busy: int, capacity: int, waiting: int, spare: bool
) -> None:
    now = replace(report(220, 1, busy), sizing={"capacity": capacity})
    assert of_two_hosts(now, 8, (waiting, waiting)).can_spare("h2", 300) == spare


def test_the_only_host_of_a_node_is_never_spare() -> None:
    assert not Demand("cpu", {"auto1": 4}, 0, full=False, waiting=0, wait=0).can_spare("auto1", 300)
