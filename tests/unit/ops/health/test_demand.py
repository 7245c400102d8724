"""Estimates of queue wait and of the number of hosts needed."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest

from clusterkit.ops.health import demand
from clusterkit.ops.health.demand import Demand, Sample
from clusterkit.runtime.contract.counters import Counts, Histogram, Report


def report(started: int, run_time: float, busy: int = 4) -> Report:
    finished = started - busy
    counts = Counts(started=started, succeeded=finished, ran=Histogram(finished * run_time))
    return Report("prefork", "", 4, busy, ("cpu",), final=False, tasks={"work": counts})


def of_two_hosts(before: Report, now: Report, waiting: tuple[int, int]) -> Demand:
    samples = [
        Sample(at, {"cpu": tasks}, {"cpu@h1": one, "cpu.b@h2": one})
        for at, tasks, one in zip((0, 30), waiting, (before, now), strict=True)
    ]
    return demand.of("cpu", ["cpu"], samples)


@pytest.mark.parametrize(
    ("before", "now", "waiting", "wait", "more"),
    [
        pytest.param(report(100, 1), report(220, 1), (800, 900), 100, 0, id="a backlog that is soon done"),
        pytest.param(report(100, 1), report(220, 1), (3_200, 3_200), 400, 1, id="a third too slow"),
        pytest.param(report(100, 1), report(220, 1), (80_000, 80_000), 10_000, 2, id="twice as many at most"),
        pytest.param(report(100, 1), report(220, 1), (0, 80_000), 0, 0, id="tasks that have just come"),
        pytest.param(report(10, 120), report(10, 120), (2, 2), 30, 0, id="few of two minutes"),
        pytest.param(report(10, 3_600), report(11, 3_600), (2, 2), 900, 2, id="few of an hour"),
        pytest.param(report(4, 0), report(4, 0), (1, 1), math.inf, 1, id="one behind the very first"),
        pytest.param(report(10, 1, 1), report(25, 1, 1), (900, 900), 900, 0, id="slots are free"),
        pytest.param(report(9_000, 1), report(120, 1), (800, 800), 100, 0, id="the nodes restarted"),
    ],
)
def test_adds_hosts_according_to_the_expected_wait(
    before: Report, now: Report, waiting: tuple[int, int], wait: float, more: int
) -> None:
    found = of_two_hosts(before, now, waiting)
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
    assert of_two_hosts(report(100, 1, 0), now, (waiting, waiting)).can_spare("h2", 300) == spare


def test_the_only_host_of_a_node_is_never_spare() -> None:
    assert not Demand("cpu", {"auto1": 4}, 0, full=False, waiting=0, wait=0).can_spare("auto1", 300)
