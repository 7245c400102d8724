"""What a worker node counts of its tasks."""

from __future__ import annotations

from clusterkit.runtime._config.counters import BOUNDS, MAX_NAMES, OTHER, Counters, Counts, Histogram


def test_a_time_is_in_the_first_bucket_that_ends_at_it_or_above() -> None:
    histogram = Histogram()
    for seconds in (0, BOUNDS[0], BOUNDS[0] * 1.01, BOUNDS[-1], BOUNDS[-1] + 1):
        histogram.add(seconds)
    assert histogram.buckets == [2, 1, *[0] * (len(BOUNDS) - 3), 1, 1]


def test_tasks_beyond_the_most_names_are_counted_together() -> None:
    counters = Counters()
    for number in range(MAX_NAMES + 5):
        counters.started(f"shop.{number}", None, redelivered=False)
    counters.started("shop.0", None, redelivered=False)
    tasks = counters.tasks()
    assert len(tasks) == MAX_NAMES + 1
    assert tasks[OTHER].started == 5
    assert tasks["shop.0"].started == 2


def test_tasks_that_may_run_are_counted_from_0() -> None:
    counters = Counters()
    counters.started("shop.pay", None, redelivered=False)
    counters.expect(["celery.group", "shop.pay", "shop.send"])
    tasks = counters.tasks()
    assert tasks.keys() == {"shop.pay", "shop.send"}
    assert tasks["shop.pay"].started == 1
    assert tasks["shop.send"] == Counts()


def test_many_tasks_that_may_run_leave_the_names_to_those_that_do() -> None:
    counters = Counters()
    counters.expect(f"shop.{number}" for number in range(MAX_NAMES + 1))
    assert counters.tasks() == {}


def test_what_was_told_does_not_change_afterwards() -> None:
    counters = Counters()
    counters.succeeded("shop.pay", 1)
    told = counters.tasks()
    counters.succeeded("shop.pay", 1)
    assert told["shop.pay"].succeeded == sum(told["shop.pay"].ran.buckets) == 1
