"""Counts the tasks in a node's slots by queue and name, for the node's report."""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import TYPE_CHECKING, Final

from celery.worker.state import active_requests

from clusterkit.runtime.compat.internals import snapshot
from clusterkit.runtime.contract.queues import named
from clusterkit.runtime.core.builtin.probe import PROBE

if TYPE_CHECKING:
    from clusterkit.runtime.contract.counters import Report

#: The most task names that are reported for one queue.
_MAX_NAMES: Final = 10


class Occupancy:
    """Follows the reports of one node."""

    def __init__(self) -> None:
        #: Task name -> the seconds of all its successful runs, at the previous report.
        self._ran: dict[str, float] = {}

    def measure(self, report: Report) -> dict[str, dict[str, int]]:
        """Return the field `occupants` for ``report``.

        The fast path does not track short tasks one by one. On a node with one queue, their slots are counted
        for the task that has run longest since the previous report.
        """
        running = snapshot(active_requests)
        slots: dict[str, Counter[str]] = defaultdict(Counter)
        for request in running:
            if request.type != PROBE:
                slots[named(request.delivery_info) or ""][request.type] += 1
        earlier = self._ran
        self._ran = {name: counts.ran.sum for name, counts in report.tasks.items() if name != PROBE}
        recent = {name: seconds - earlier.get(name, 0) for name, seconds in self._ran.items()}
        if report.busy > len(running) and len(report.queues) == 1 and any(recent.values()):
            slots[report.queues[0]][max(recent, key=recent.__getitem__)] += report.busy - len(running)
        return {queue: dict(names.most_common(_MAX_NAMES)) for queue, names in slots.items()}
