"""Simulated releases, judged by the canary's rule. docs/howto/canary.md quotes the results."""

# ruff: noqa: S311, T201

from __future__ import annotations

import math
import os
import random
import statistics
from collections.abc import Callable

import pytest

from clusterkit.ops.operations import canary_rule
from clusterkit.ops.operations.canary_rule import FALSE_ALARM, Look, Runs, Sample, Trial
from clusterkit.runtime.contract.counters import BAD_OUTCOMES

#: The default `canary.seconds`, at one look per second.
LOOKS = 60
#: Runs per look on each side: 20 tasks per second, shared by three hosts and the canary's new node.
RUNS = 5
#: Multiplies the number of simulated releases. The guide quotes `TEST_SIMULATIONS=5 pytest -s`.
SCALE = int(os.environ.get("TEST_SIMULATIONS", "1"))
Rate = Callable[[int], float]


def look(new: Sample, old: Sample, outcome: str = "failed", task: str = "pay") -> Look:
    new_runs, old_runs = (+Runs({"started": one.runs, outcome: one.bad}) for one in (new, old))
    return {("cpu", task): (new_runs, old_runs)}


def stopped_after(rng: random.Random, new: Rate, old: Rate, *, names: int = 20, busy: int = 1) -> int | None:
    """Return the look at which a release is stopped, or None. ``busy`` task names share the load."""
    trial = Trial(names)
    for number in range(1, LOOKS + 1):
        runs: Look = {}
        rates = new(number), old(number)
        for _ in range(2 * RUNS):
            side = rng.random() < 0.5
            counted = runs.setdefault(("cpu", str(rng.randrange(busy))), (Runs(), Runs()))[side]
            counted["started"] += 1
            if rng.random() < rates[side]:
                counted["failed"] += 1
        trial = trial.after(runs)
        if trial.regression:
            return number
    return None


def outage(number: int) -> float:
    return 1.0 if 20 <= number < 30 else 0.02


@pytest.mark.parametrize(
    ("rate", "busy", "releases"),
    [(outage, 1, 100), (lambda _: 0.5, 1, 20), (lambda _: 0.2, 20, 10)],
    ids=["2% and an outage", "half fail", "20 noisy tasks"],
)
def test_rarely_stops_a_release_that_fails_like_the_old_one(rate: Rate, busy: int, releases: int) -> None:
    rng, releases = random.Random(1), releases * SCALE
    stopped = sum(bool(stopped_after(rng, rate, rate, busy=busy)) for _ in range(releases))
    print(f"equal releases: {stopped} of {releases}")
    assert stopped < FALSE_ALARM * releases


@pytest.mark.parametrize(("new", "old", "power"), [(1, 0.02, 1), (0.2, 0, 0.99), (0.2, 0.02, 0.9)])
def test_stops_a_worse_release_on_the_canary(new: float, old: float, power: float) -> None:
    rng, releases = random.Random(2), 50 * SCALE
    ends = [stopped_after(rng, lambda _: new, lambda _: old) for _ in range(releases)]
    stopped = [end for end in ends if end]
    print(f"{new:.0%} against {old:.0%}: {len(stopped)} of {releases}, median {statistics.median(stopped)} s")
    assert len(stopped) >= power * releases


def test_stops_a_release_that_turns_bad_late() -> None:
    rng = random.Random(3)
    assert all(stopped_after(rng, lambda at: 1 if at > 45 else 0.1, lambda _: 0.1) for _ in range(20))


@pytest.mark.parametrize(("new", "old", "bad"), [(5, 5, 1), (2, 9, 4), (30, 3, 20)])
def test_a_look_adds_no_evidence_on_average_if_the_releases_are_equal(new: int, old: int, bad: int) -> None:
    """This property is all that the bound on false alarms needs."""
    mean = sum(
        math.comb(new, on_new)
        * math.comb(old, bad - on_new)
        / math.comb(new + old, bad)
        * math.exp(canary_rule._log_ratio(Sample(on_new, new), Sample(bad - on_new, old), 16))
        for on_new in range(max(bad - old, 0), min(bad, new) + 1)
    )
    assert mean == pytest.approx(1)


def test_needs_more_evidence_for_more_task_names() -> None:
    def score_that_stops(names: int) -> float:
        trial = Trial(names)
        while not trial.regression:
            trial = trial.after(look(Sample(1, 1), Sample(0, 1)))
        return trial.regression.score

    for names in (1, 50):
        assert 1 <= score_that_stops(names) * FALSE_ALARM / (names * len(BAD_OUTCOMES)) < 2.1


@pytest.mark.parametrize("outcome", BAD_OUTCOMES)
def test_reports_the_task_the_outcome_and_both_rates(outcome: str) -> None:
    trial = Trial(20)
    for _ in range(5):
        trial = trial.after(
            look(Sample(9, 10), Sample(1, 10), outcome) | look(Sample(9, 9), Sample(9, 9), task="x")
        )
    found = trial.regression
    assert found
    assert (found.task, found.outcome) == ("pay", outcome)
    assert (str(found.new), str(found.old)) == ("45 of 50 runs (90%)", "5 of 50 runs (10%)")


def test_outage_that_reaches_the_new_nodes_first_and_leaves_them_last_stops_nothing() -> None:
    edge, both = look(Sample(900, 1000), Sample(100, 1000)), look(Sample(1000, 1000), Sample(1000, 1000))
    trial = Trial(1)
    for one in (edge, both, both, edge):
        trial = trial.after(one)
        assert not trial.regression


def test_compares_a_rare_task_that_the_releases_never_run_in_the_same_second() -> None:
    trial = Trial(20)
    for _ in range(20):
        trial = trial.after(look(Sample(1, 1), Sample())).after(look(Sample(), Sample(0, 1)))
    assert trial.regression


def test_does_not_judge_a_task_that_the_old_release_never_runs() -> None:
    trial = Trial(20)
    for _ in range(LOOKS):
        trial = trial.after(look(Sample(5, 5), Sample()))
    assert (trial.regression, trial.compared) == (None, {})
