"""What only Flower sees: the nodes' heartbeats, and the failures in the task history.

Paused queues are here too, because the status lists them in its table of queues.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from clusterkit.runtime.contract.node_name import logical
from clusterkit.runtime.monitor.catalogue.model import Area, Entry, Facts, Finding, Severity, add, entry
from clusterkit.runtime.monitor.catalogue.observations import Reports
from clusterkit.runtime.monitor.durations import duration
from clusterkit.runtime.remedies import Heals, Manual

if TYPE_CHECKING:
    from collections.abc import Iterator

    from clusterkit.runtime.contract.counters import Report
    from clusterkit.runtime.contract.pauses import Pause


@dataclass(frozen=True)
class Heartbeats:
    """The signs of life of the worker processes, by Celery node name."""

    heard: dict[str, bool]
    """Whether a node's heartbeats arrive. It is missing before the first, and after a shutdown."""
    overdue: frozenset[str] = frozenset()
    """The nodes that have missed a report to the result store."""

    def is_silent(self, node: str, report: Report) -> bool:
        """Return whether ``node`` may be dead. The solo pool sends no heartbeat while it runs a task."""
        if self.heard.get(node):
            return False
        return node in self.overdue or (node in self.heard and report.pool != "solo")


@dataclass(frozen=True)
class Pauses:
    """The records of the paused queues."""

    all: tuple[Pause, ...]


@dataclass(frozen=True)
class Bursts:
    """The tasks that are in a burst of failures now."""

    by_task: dict[str, tuple[int, int]]
    """Task name -> the number of failures, and the seconds since the first."""


@entry(Area.WORKERS, Manual, severity=Severity.REMARK, no_alert="A node that stays silent counts as down.")
def node_without_heartbeat(facts: Facts) -> Iterator[Finding]:
    """A worker node has reported in the last minute, but its heartbeats have stopped."""
    for node, report in facts[Reports].by_node.items():
        if report.queues and facts[Heartbeats].is_silent(node, report):
            name, _, host = logical(node).partition("@")
            tasks = sorted({task for names in report.occupants.values() for task in names})
            what = f"worker node {logical(node)} sends no heartbeat, so it may be dead or blocked"
            remedy = Manual(f"read its log with `{facts.setup.logs(f'worker-{name}')}`")
            yield Finding(
                f"{what}. It last ran {', '.join(tasks)}" if tasks else what, remedy, logical(node), host
            )


@entry(Area.QUEUES, Manual, severity=Severity.REMARK)
def queue_paused(facts: Facts) -> Iterator[Finding]:
    """An operator has paused a queue."""
    for pause in facts[Pauses].all:
        resume = facts.setup.run("queue resume", pause.queue)
        remedy = Manual(f"when that is over, resume it on the Queues page, or with `{resume}`")
        what = f"queue {pause.queue} was paused by {pause.who}: {pause.reason}"
        yield Finding(what, remedy, pause.queue, seen=pause.since)


@entry(Area.TASKS, Manual, severity=Severity.REMARK, no_alert="Prometheus judges the rate of failures.")
def task_failing(facts: Facts) -> Iterator[Finding]:
    """A task is in a burst of failures, and still fails as often."""
    for task, (failures, seconds) in facts[Bursts].by_task.items():
        what = f"task {task} is failing: {failures:,} failures in the last {duration(seconds)}"
        yield Finding(
            what, Manual("read the errors, and retry after the fix", "docs/howto/failed-tasks.md"), task
        )


PLANNED_CHANGE: Final = add(
    Entry(
        "planned-change",
        Area.DEPLOYMENT,
        "A deployment or a restart has interrupted a service for less than a minute. Only Flower shows this.",
        None,
        Severity.REMARK,
        (Heals,),
    )
)
