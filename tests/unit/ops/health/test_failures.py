"""The failures and retries that `status --watch` counts from successive reports of the worker nodes."""

from __future__ import annotations

from clusterkit.ops.health.failures import Failures
from clusterkit.runtime.contract.counters import Counts, Report


def report(**tasks: Counts) -> dict[str, Report]:
    return {"cpu@h1": Report("prefork", "one", 4, 0, ("cpu",), final=False, tasks=tasks)}


def counted(*readings: dict[str, Report]) -> list[str]:
    failures = Failures()
    for reading in readings:
        failures.add(reading)
    return failures.lines()


def test_counts_from_the_first_reading_and_lists_the_worst_task_first() -> None:
    first = report(pay=Counts(started=50, failed=40), ping=Counts(started=1))
    second = report(pay=Counts(started=52, failed=41), ping=Counts(started=9), mail=Counts(7, retried=7))
    assert counted(first) == []
    assert counted(first, second, second) == ["mail: 0 failed, 7 retried", "pay: 1 failed, 0 retried"]


def test_a_node_that_missed_a_reading_causes_no_spike() -> None:
    before, after = report(pay=Counts(900, failed=900)), report(pay=Counts(902, failed=902))
    assert counted(before, {}, after) == ["pay: 2 failed, 0 retried"]


def test_a_restarted_node_counts_from_zero() -> None:
    assert counted(report(pay=Counts(100, failed=1)), report(pay=Counts(5, failed=3))) == [
        "pay: 3 failed, 0 retried"
    ]
