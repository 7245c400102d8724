"""When a queue counts as late, on a simulated clock: for seeded loads, and for a real cluster's facts."""

# ruff: noqa: S311 - seeded loads

from __future__ import annotations

import json
import random
from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import cycle

import pytest

from clusterkit.runtime.contract.counters import Counts, Histogram, Report, Stall
from clusterkit.runtime.monitor.catalogue import Facts, Finding, diagnose, load
from clusterkit.runtime.monitor.catalogue.observations import Paused, Queues, Reports
from clusterkit.runtime.monitor.flower.incidents import Incidents
from clusterkit.runtime.monitor.queues.statistics import STEP, Queue, Samples
from tests.support.harness import ROOT

NODE = Report("prefork", "r1", 2, 2, ("io",), final=False, tasks={}, occupants={"io": {"resize": 2}})
ENTRIES = (load.queue_falling_behind, load.queue_catching_up)
GROWING = Samples(tuple(range(0, 260, 20)), tuple(range(0, 130, 10)))
STANDING = Samples((0,) * 4 + (40,) * 9, ())


def judge(
    samples: Samples, node: Report = NODE, paused: tuple[str, ...] = (), consumers: int = 1
) -> list[Finding]:
    queues = Queues({"io": Queue("io", "quorum", samples.waiting, 0, consumers, samples=samples)})
    return diagnose(Facts(queues, Reports({"io@h1": node}), Paused(paused)), ENTRIES)


def simulate(
    arrivals: Callable[[int], float], rate: float, seconds: int, seed: int
) -> Iterator[list[Finding]]:
    """Yield the findings of each second. The broker samples its two counters at unrelated moments."""
    phases = random.Random(seed).choices(range(STEP), k=2)
    ready = acknowledged = 0.0
    reported, samples = [0, 0], [(0, 0)] * 13
    for second in range(seconds):
        ready += arrivals(second)
        acknowledged, ready = acknowledged + min(rate, ready), max(ready - rate, 0)
        for index, value in enumerate((ready, acknowledged)):
            if second % STEP == phases[index]:
                reported[index] = int(value)
        if not second % STEP:
            samples = [*samples[1:], (reported[0], reported[1])]
        yield judge(Samples(*zip(*samples, strict=True)))


@pytest.mark.parametrize("seed", range(40))
def test_a_burst_that_is_absorbed_within_a_minute_raises_nothing(seed: int) -> None:
    chance = random.Random(seed)
    rate, work, spread = 10 ** chance.uniform(0, 3), chance.uniform(40, 60), chance.randint(1, 35)
    assert not any(simulate(lambda second: rate * work / spread * (second < spread), rate, 150, seed))


@pytest.mark.parametrize("seed", range(20))
def test_an_overload_is_named_within_a_minute_and_until_the_wait_is_short(seed: int) -> None:
    chance = random.Random(seed)
    rate, factor = 10 ** chance.uniform(0, 3), chance.uniform(1.6, 4)
    found = [*simulate(lambda second: rate * factor * (second < 120), rate, 500, seed)]
    assert all(findings and findings[0].id == "queue-falling-behind" for findings in found[55:120])
    is_short = round(120 * factor) - 60  # the second from which a new task waits for less than a minute
    assert all(findings[0].id == "queue-catching-up" for findings in found[145 : is_short - 15])
    assert not any(found[max(is_short, 120) + 25 :])


def test_an_hour_at_nine_tenths_of_the_capacity_raises_nothing() -> None:
    chance = random.Random(1)
    assert not any(simulate(lambda _: chance.expovariate(1 / 9), 10, 3_600, 1))


def test_names_the_queue_the_wait_and_the_task_in_the_slots() -> None:
    (finding,) = judge(GROWING)
    assert finding.what == (
        "queue io is falling behind: 240 tasks wait, and a new one would wait 2m. Its slots run resize"
    )


def test_names_the_task_of_another_queue_that_fills_the_slots() -> None:
    node = replace(NODE, queues=("io", "reports"), occupants={"reports": {"render": 2}})
    assert judge(GROWING, node)[0].what.endswith("Its slots run render of queue reports")


def test_a_paused_or_unserved_queue_has_another_entry() -> None:
    assert judge(GROWING, paused=("io",)) == judge(GROWING, consumers=0) == []


@pytest.mark.parametrize(
    ("seconds", "usual", "allowed", "is_late"),
    [
        (20, None, 0, False),
        (30, None, 0, True),
        (30, 45, 0, False),
        (50, 45, 0, True),
        (50, None, 3_600, False),
    ],
)
def test_a_stall_counts_once_it_is_unusual(
    seconds: int, usual: int | None, allowed: int, is_late: bool
) -> None:
    node = replace(NODE, standstill=Stall(seconds=seconds, tasks=["resize"], usual=usual, allowed=allowed))
    said = [f"none has finished for {seconds}s" in finding.what for finding in judge(STANDING, node)]
    assert said == [True] * is_late


def test_a_queue_of_long_tasks_may_wait_for_three_runs() -> None:
    ran = Histogram()
    ran.add(600)
    assert not judge(GROWING, replace(NODE, tasks={"resize": Counts(ran=ran)}))


def test_a_broker_without_rates_is_no_evidence() -> None:
    assert not judge(replace(GROWING, acknowledged=()))


def recorded(scene: str) -> Iterator[Facts]:
    """Yield the facts that `test_overview_incidents.py` has recorded, every `STEP`."""
    for frame in json.loads((ROOT / "tests/support/inputs/backlogs.json").read_text())[scene]:
        queues = {}
        for name, fields in frame["backlogs"].items():
            samples = Samples(fields["ready"], fields["acknowledged"])
            queues[name] = Queue(name, "quorum", samples.waiting, 0, fields["consumers"], samples=samples)
        reports = {node: Report.from_json(fields) for node, fields in frame["reports"].items()}
        yield Facts(Queues(queues), Reports(reports), Paused(()))


@pytest.mark.parametrize("scene", ["idle", "burst"])
def test_an_hour_of_recorded_idleness_or_absorbed_bursts_leaves_no_incident(scene: str, tmp_path) -> None:
    incidents = Incidents(tmp_path / "file")
    for now, facts in zip(range(0, 3_600, STEP), cycle(recorded(scene))):
        incidents.note(diagnose(facts), now)
    assert incidents.since(0) == []


@pytest.mark.parametrize(
    ("scene", "queue", "task"), [("stuck", "io", "sleep"), ("overload", "default", "allocate")]
)
def test_a_recorded_incident_is_named_in_its_first_minute(scene: str, queue: str, task: str) -> None:
    first, *_ = (finding for facts in [*recorded(scene)][: 60 // STEP] for finding in diagnose(facts))
    assert (first.id, first.subject) == ("queue-falling-behind", queue)
    assert first.what.endswith(f"Its slots run tasks.probes.{task}")
