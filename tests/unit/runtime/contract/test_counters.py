"""A worker node's task counters."""

from __future__ import annotations

import json

from clusterkit.runtime.contract.counters import BOUNDS, MAX_NAMES, OTHER, Counts, Histogram
from clusterkit.runtime.core.task_counters import Counters


def test_duration_goes_into_the_first_bucket_that_fits() -> None:
    histogram = Histogram()
    for seconds in (0, BOUNDS[0], BOUNDS[0] * 1.01, BOUNDS[-1], BOUNDS[-1] + 1):
        histogram.add(seconds)
    assert histogram.buckets == [2, 1, *[0] * (len(BOUNDS) - 3), 1, 1]


def test_names_beyond_the_limit_are_counted_as_other() -> None:
    counters = Counters()
    for number in range(MAX_NAMES + 5):
        counters.started(f"shop.{number}", None, redelivered=False)
    counters.started("shop.0", None, redelivered=False)
    tasks = counters.tasks()
    assert len(tasks) == MAX_NAMES + 1
    assert tasks[OTHER].started == 5
    assert tasks["shop.0"].started == 2


def test_outcomes_of_1000_busy_task_names_fit_in_the_smallest_message_of_a_provider() -> None:
    counters, hundred = Counters(), Histogram(100 / 3, [100, *[0] * len(BOUNDS)])
    for number in range(1_000):
        counters.ran_once(f"shop.orders.tasks.number_{number}", hundred, hundred)
    reply = counters.outcomes("", with_latest=True)
    assert len(reply["tasks"]) == len(reply["latest"]) == 1_000
    assert len(json.dumps(reply)) < 2**19


def test_unknown_task_names_are_bounded() -> None:
    counters = Counters()
    for number in range(2 * MAX_NAMES):
        counters.incompatible(f"typo.{number}", "unknown")
    assert len(counters.outcomes("", with_latest=False)["tasks"]) == MAX_NAMES + 1


def test_expected_tasks_start_at_zero() -> None:
    counters = Counters()
    counters.started("shop.pay", None, redelivered=False)
    counters.expect(["celery.group", "shop.pay", "shop.send"])
    tasks = counters.tasks()
    assert tasks.keys() == {"shop.pay", "shop.send"}
    assert tasks["shop.pay"].started == 1
    assert tasks["shop.send"] == Counts()


def test_too_many_expected_tasks_reserve_no_names() -> None:
    counters = Counters()
    counters.expect(f"shop.{number}" for number in range(MAX_NAMES + 1))
    assert counters.tasks() == {}


def test_tasks_returns_a_snapshot() -> None:
    counters = Counters()
    counters.succeeded("shop.pay", 1)
    snapshot = counters.tasks()
    counters.succeeded("shop.pay", 1)
    assert snapshot["shop.pay"].succeeded == sum(snapshot["shop.pay"].ran.buckets) == 1
