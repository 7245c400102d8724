"""Measures for how long a full node has finished no task, and how long its running tasks usually take.

`monitor.queues.health` judges the measurement. It is sampled with each report, so a task costs nothing extra.
The run times are kept in the result store by node name, because a new release's node has no history yet.
"""

from __future__ import annotations

import math
import time
from statistics import median_high
from typing import Any, Final

from celery.worker import state

from clusterkit.runtime.compat.internals import snapshot
from clusterkit.runtime.contract.counters import BOUNDS, Counts, Histogram, Report, Stall
from clusterkit.runtime.contract.node_name import logical
from clusterkit.runtime.contract.store_keys import RUN_TIMES
from clusterkit.runtime.core.config import profiles

#: Run times are kept for five full weeks, which covers a monthly task. An outlier is forgotten after that.
_WEEK, _WEEKS = 7 * 86_400, 6
#: Seconds that any task may take with the profile `long-tasks`.
_LONG_TASKS: Final = 3 * 3_600


class StallDetector:
    """Detects a stall from the reports of the Celery node ``hostname``. Errors of ``store`` propagate."""

    def __init__(self, store: Any, hostname: str) -> None:
        self._store, self._node = store, logical(hostname).partition("@")[0]
        #: The counters of the previous report, whose run times are already stored.
        self._recorded: dict[str, Counts] = {}
        #: The latest sample of a full node, and when it was first taken, on the monotonic clock.
        self._full: tuple[object, float] | None = None

    def measure(self, report: Report) -> Stall | None:
        """Store the run times in ``report``. Return None unless the node is full and has finished nothing."""
        self._record(report.tasks)
        running = snapshot(state.active_requests)
        held = running | snapshot(state.reserved_requests)
        # The node's own counters omit `Ignore`, so use Celery's. A requeued run has not finished.
        ended = state.all_total_count[0] - len(running) - sum(task.requeued for task in report.tasks.values())
        # With idle slots, the node is stalled only if it keeps holding the same tasks, as when its event loop
        # is blocked. Tasks that it receives only to delay them change the sample.
        sample = ended, {request.id for request in held} if len(running) < report.slots else set()
        if len(held) < max(report.slots, 1):
            self._full = None
        elif not self._full or self._full[0] != sample:
            self._full = sample, time.monotonic()
        else:
            return self._describe(running or held, time.monotonic() - self._full[1])
        return None

    def _describe(self, requests: Any, seconds: float) -> Stall:
        names, longest = sorted({request.type for request in requests}), self._longest()
        # A new task is expected to resemble the node's others. Built-in tasks, such as probes, do not count.
        own = [
            seconds for name, seconds in longest.items() if not name.startswith(("celery.", "clusterkit."))
        ]
        typical = median_high(own) if own else math.inf
        usual = max(longest.get(name, typical) for name in names)
        allowed = [getattr(request.task, "clusterkit_stalled_after", None) or 0 for request in requests]
        allowed.append(_LONG_TASKS if profiles.current() is profiles.PROFILES["long-tasks"] else 0)
        return {
            "seconds": round(seconds),
            "tasks": names,
            "usual": None if usual == math.inf else usual,
            "allowed": max(allowed),
        }

    def _record(self, tasks: dict[str, Counts]) -> None:
        if longest := _longest_since(self._recorded, tasks):
            key = self._keys()[0]
            with self._store.pipeline(transaction=False) as commands:
                commands.zadd(key, longest, gt=True).expire(key, _WEEKS * _WEEK)
                commands.execute()
        self._recorded = tasks

    def _longest(self) -> dict[str, float]:
        """Return the seconds of each task's longest successful run on the nodes of this name."""
        with self._store.pipeline(transaction=False) as commands:
            for key in self._keys():
                commands.zrange(key, 0, -1, withscores=True)
            pairs = [pair for week in commands.execute() for pair in week]
        return {name.decode(): seconds for name, seconds in sorted(pairs, key=lambda pair: pair[1])}

    def _keys(self) -> list[str]:
        week = int(time.time() // _WEEK)
        return [f"{RUN_TIMES}{self._node}:{week - age}" for age in range(_WEEKS)]


def _longest_since(before: dict[str, Counts], now: dict[str, Counts]) -> dict[str, float]:
    """Return, by task name, an upper bound of the successful runs that ``now`` has and ``before`` lacks."""
    longest = {}
    for name, counts in now.items():
        earlier = before[name].ran if name in before else Histogram()
        buckets = zip((*BOUNDS, math.inf), earlier.buckets, counts.ran.buckets, strict=True)
        if bounds := [bound for bound, old, new in buckets if new > old]:
            longest[name] = min(bounds[-1], counts.ran.sum - earlier.sum)
    return longest
