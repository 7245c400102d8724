"""Report how long each task of a playbook took."""

from dataclasses import dataclass
lazy from collections.abc import Sequence

lazy from rich.table import Table

from clusterkit.ops.common.tables import new_table

#: Number of tasks that get their own table row; the rest share one.
_MAX_ROWS = 20


@dataclass(frozen=True)
class TaskRun:
    """One run of an Ansible task on one host; times are Unix times."""

    phase: str
    task: str
    host: str
    start: float
    end: float
    uuid: str
    """Ansible's task id. Names are not unique within a play."""


@dataclass(frozen=True)
class TaskTime:
    """The duration of an Ansible task across all hosts of a play."""

    phase: str
    task: str
    hosts: int
    seconds: float
    """From the task's start on the first host to its end on the last."""
    slowest: str
    """The host that finished last."""


def by_task(ran: Sequence[TaskRun]) -> list[TaskTime]:
    """Group the runs by task and return each task's duration, in order of start time."""
    found: dict[str, list[TaskRun]] = {}
    for run in sorted(ran, key=lambda run: run.start):
        found.setdefault(run.uuid, []).append(run)
    times = []
    for runs in found.values():
        first, last = runs[0], max(runs, key=lambda run: run.end)
        hosts = len({run.host for run in runs})
        times.append(TaskTime(first.phase, first.task, hosts, last.end - first.start, last.host))
    return times


def table(ran: Sequence[TaskRun], total: float) -> Table:
    """Return a table of the slowest Ansible tasks.

    ``total`` is the duration of the whole command in seconds. The last row shows the time outside any task.
    """
    times = sorted(by_task(ran), key=lambda task: -task.seconds)
    result = new_table("Where the time went", "phase", "task", "hosts", "s", "last on", right=("hosts", "s"))
    for task in times[:_MAX_ROWS]:
        result.add_row(task.phase, task.task, str(task.hosts), f"{task.seconds:.1f}", task.slowest)
    rest = sum(task.seconds for task in times[_MAX_ROWS:])
    if len(times) > _MAX_ROWS:
        result.add_row("", f"{len(times) - _MAX_ROWS} other tasks", "", f"{rest:.1f}", "")
    between = total - sum(task.seconds for task in times)
    result.add_row("", "between tasks, and on this machine", "", f"{max(between, 0):.1f}", "")
    return result
