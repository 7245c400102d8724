"""The canary's statistical tests, on given numbers of runs."""

from __future__ import annotations

import math

import pytest

from clusterkit.ops.inventory.model.canary import Canary
from clusterkit.ops.operations.release import canary_rule
from clusterkit.ops.operations.release.canary_rule import SLOW, Look, Runs, Sample, Timing, Trial
from clusterkit.runtime.contract.counters import BAD_OUTCOMES

KEY = ("cpu", "pay")


def look(new: Sample, old: Sample, outcome: str = "failed", task: str = "pay") -> Look:
    def runs(sample: Sample) -> Runs:
        succeeded = sample.runs - sample.bad * (outcome != SLOW)
        return +Runs(
            {"started": sample.runs, "succeeded": succeeded, "timed": succeeded, outcome: sample.bad}
        )

    return {("cpu", task): (runs(new), runs(old))}


def after(*looks: Look, names: int = 20, history: Runs | None = None) -> Trial:
    """Return the trial after ``looks``, or after the first that stops the release."""
    trial = Trial(names)
    trial.history[KEY].update(history or {})
    for look in looks:
        if not trial.regression:
            trial.add(look)
    return trial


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
    few, many = (after(*[look(Sample(1, 2), Sample(0, 2))] * 60, names=count).regression for count in (1, 50))
    assert few
    assert many
    assert 25 < many.score / few.score < 100


@pytest.mark.parametrize("outcome", [*BAD_OUTCOMES, SLOW])
def test_reports_the_task_the_outcome_and_both_rates(outcome: str) -> None:
    verdict = look(Sample(9, 10), Sample(1, 10), outcome) | look(Sample(9, 9), Sample(9, 9), task="x")
    found = after(*[verdict] * 5).regression
    assert found
    assert (found.task, found.outcome) == ("pay", outcome)
    assert (str(found.new), str(found.old)) == ("45 of 50 runs (90%)", "5 of 50 runs (10%)")


def test_slow_minority_stops_nothing() -> None:
    trial = after(*[look(Sample(40, 100), Sample(0, 100), SLOW)] * 20)
    assert (trial.regression, trial.suspects) == (None, set())


def test_outage_that_reaches_the_new_nodes_first_and_leaves_them_last_stops_nothing() -> None:
    edge, both = look(Sample(1000, 1000), Sample(0, 1000)), look(Sample(1000, 1000), Sample(1000, 1000))
    assert not after(edge, both, both, edge, names=1, history=Runs(started=100)).regression


def test_compares_a_rare_task_that_the_releases_never_run_in_the_same_second() -> None:
    looks = [look(Sample(1, 1), Sample()), look(Sample(), Sample(0, 1))] * 30
    assert after(look(Sample(0, 1), Sample(0, 1)), *looks).regression


@pytest.mark.parametrize(
    ("new", "history", "is_stopped"),
    [
        (Sample(1, 1), Runs(started=100), True),
        (Sample(1, 1), Runs(started=4), False),
        (Sample(80, 80), Runs(), True),
        (Sample(80, 80), Runs(started=100, failed=99), False),
        (Sample(79, 80), Runs(started=100), False),
    ],
    ids=["few failures", "and a short history", "a new task", "it failed before", "it can succeed"],
)
def test_compares_with_the_history_while_the_old_node_is_busy(
    new: Sample, history: Runs, *, is_stopped: bool
) -> None:
    assert bool(after(*[look(new, Sample())] * 4, history=history).regression) is is_stopped


@pytest.mark.parametrize(
    ("new", "old", "is_stuck"),
    [([31] * 4, [], True), ([29] * 4, [], False), ([31] * 4, [25] * 4, False), ([31], [], False)],
    ids=["all slots", "may be warming up", "the old node too", "one run"],
)
def test_runs_that_outlast_all_old_runs_are_stuck(
    new: list[float], old: list[float], *, is_stuck: bool
) -> None:
    timing = Timing("pay", Canary(), [0.1] * 100)
    timing.running = new, old
    assert bool(timing.stuck(1)) is is_stuck
