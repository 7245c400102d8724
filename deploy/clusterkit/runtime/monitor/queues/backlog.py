"""Judges whether a queue keeps up, from RabbitMQ's samples of the last minute and the workers' reports.

Nothing is remembered between two calls, so a command, a restarted Flower and the exporter all agree.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from clusterkit.runtime.contract.counters import Report
    from clusterkit.runtime.monitor.queues.statistics import Queue

#: A queue is late if a new task would wait longer than these seconds, and this many runs of its tasks.
_LATE, _LATE_RUNS = 60, 3
#: Seconds for which full nodes must have finished no task before the queue counts as stuck.
_STUCK: Final = 30


@dataclass(frozen=True)
class Lateness:
    """Why a queue is late: a new task would ``wait`` this long, or nothing has finished for ``stuck`` s."""

    wait: float | None = None
    stuck: int | None = None


def lateness(queue: Queue, reports: Iterable[Report]) -> Lateness | None:
    """Return None unless there is evidence that ``queue`` needs over a minute for its backlog."""
    name, backlog = queue.name, queue.samples
    nodes = [report for report in reports if name in report.queues and not report.final]
    if not (backlog.waiting and queue.consumers and nodes):
        return None
    slots = sum(node.slots for node in nodes)
    stalls = [node.standstill for node in nodes if node.standstill]
    limit = max(_LATE, _LATE_RUNS * _longest_mean_run(name, nodes), *(stall["allowed"] for stall in stalls))
    if len(stalls) == len(nodes) and all(
        stall["seconds"] >= max(_STUCK, stall["usual"] or 0) for stall in stalls
    ):
        seconds = min(stall["seconds"] for stall in stalls)
        return Lateness(stuck=seconds) if backlog.waiting * seconds > limit * slots else None
    if backlog.is_sustained:  # steady growth is no burst, so it is reported earlier
        limit /= 3
    if backlog.waiting > limit * backlog.out_rate(slots) > 0:
        return Lateness(wait=backlog.waiting / backlog.out_rate())
    return None


def occupants(name: str, reports: Iterable[Report]) -> dict[str, int]:
    """Return how many slots each task of the queue ``name`` occupies, by task name, the most first."""
    slots = Counter[str]()
    for report in reports:
        slots.update({} if report.final else report.occupants.get(name, {}))
    return dict(slots.most_common())


def _longest_mean_run(name: str, nodes: Collection[Report]) -> float:
    runs = [node.tasks[task].ran for node in nodes for task in occupants(name, nodes) if task in node.tasks]
    return max((ran.sum / max(sum(ran.buckets), 1) for ran in runs), default=0)
