"""The table of task durations of a playbook."""

from __future__ import annotations

from rich.console import Console

from clusterkit.ops.remote import timings
from clusterkit.ops.remote.timings import TaskRun, TaskTime


def ran(task: str, host: str, start: int, end: int, uuid: str = "") -> TaskRun:
    return TaskRun("Broker", task, host, start, end, uuid or task)


RAN = [
    ran("Start", "h2", 3, 9),
    ran("Check", "h1", 0, 1),
    ran("Check", "h2", 0, 3),
    ran("Start", "h1", 3, 5),
]


def test_duration_spans_first_start_to_last_finish() -> None:
    assert timings.by_task(RAN) == [
        TaskTime("Broker", "Check", 2, 3.0, "h2"),
        TaskTime("Broker", "Start", 2, 6.0, "h2"),
    ]


def test_tasks_with_the_same_name_are_kept_apart() -> None:
    again = [ran("Check", "h1", 20, 21, "the second")]
    assert [each.seconds for each in timings.by_task([*RAN, *again])] == [3.0, 6.0, 1.0]


def test_lists_slowest_first_and_the_remainder_last() -> None:
    console = Console(width=120)
    with console.capture() as capture:
        console.print(timings.table(RAN, 12.5))
    lines = [line.split() for line in capture.get().splitlines()]
    assert lines[2] == ["Broker", "Start", "2", "6.0", "h2"]
    assert lines[-1] == ["between", "tasks,", "and", "on", "this", "machine", "3.5"]


def test_tasks_beyond_the_limit_share_a_row() -> None:
    ran = [TaskRun("Broker", f"task {number}", "h1", number, number + 1, str(number)) for number in range(25)]
    console = Console(width=120)
    with console.capture() as capture:
        console.print(timings.table(ran, 25))
    assert "5 other tasks" in capture.get()
