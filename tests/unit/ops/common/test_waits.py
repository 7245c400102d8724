"""Reminders about slow steps."""

from __future__ import annotations

from clusterkit.ops.common.waits import Waits


def reminders(waits: Waits, until: int) -> list[int]:
    """Poll every second and return the times at which a reminder was due."""
    return [now for now in range(until + 1) if waits.pop_due(now)]


def test_quick_step_is_not_reported() -> None:
    waits = Waits()
    waits.start("h1", "Check", 0)
    assert reminders(waits, 2) == []
    waits.finish("h1")
    assert reminders(waits, 500) == []


def test_reminder_interval_grows_to_a_minute() -> None:
    waits = Waits()
    waits.start("h1", "Stop", 0)
    assert reminders(waits, 300) == [3, 10, 40, 100, 160, 220, 280]


def test_groups_hosts_on_the_same_step() -> None:
    waits = Waits()
    waits.start("h4", "Stop", 0)
    waits.start("h5", "Stop", 2)
    waits.start("h6", "Check", 35)
    assert [str(wait) for wait in waits.pop_due(35)] == ["h4, h5: Stop (35 s)"]
    waits.finish("h4")
    assert [str(wait) for wait in waits.slow(37)] == ["h5: Stop (35 s)"]


def test_separates_hosts_with_different_hints() -> None:
    waits = Waits()
    waits.start("h4", "Stop", 0, "to end: worker-cpu")
    waits.start("h5", "Stop", 0, "to end: flower")
    assert [(wait.hosts, wait.hint) for wait in waits.pop_due(10)] == [
        (("h4",), "to end: worker-cpu"),
        (("h5",), "to end: flower"),
    ]


def test_next_step_restarts_the_timer() -> None:
    waits = Waits()
    waits.start("h1", "Stop", 0)
    assert waits.pop_due(60)
    waits.start("h1", "Remove", 61)
    assert not waits.pop_due(63)
    assert waits.pop_due(64)
    waits.clear()
    assert not waits.slow(1000)
