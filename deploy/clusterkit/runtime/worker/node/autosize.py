"""Chooses a worker's concurrency from its load. `workload` measures the load, and `resize` resizes the pool.

A slot is one unit of concurrency: a process, thread or greenlet. Tasks should start within ``target_wait``
seconds. The backlog and the run time together predict the wait: 1,000 tasks of 1 ms need no extra slot, but 5
tasks of a minute each need 5 slots.

    slots needed = busy slots + run time x (backlog growth per second + backlog / target_wait)

As in Kubernetes' Horizontal Pod Autoscaler, one increase is limited to doubling the pool or adding 4 slots,
whichever is more. The pool shrinks only to the highest concurrency that was needed recently.

The run time is the median, because one long task would distort the mean. Celery's autoscaler always
prefetches for its maximum concurrency, even while other hosts are idle. No service adds hosts, because it
would need the CA's key, cloud credentials and root access.
"""

from __future__ import annotations

import itertools
import math
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median
from typing import Final

#: Seconds over which slot usage and backlog growth are averaged.
_RECENT: Final = 5.0
#: Slots that even a small pool may gain in one step.
_MORE: Final = 4
#: The stabilization window as a multiple of `target_wait`, and its limits in seconds.
_HOLD: Final = 10
_SHORTEST_HOLD: Final = 10.0
_LONGEST_HOLD: Final = 300.0


@dataclass(frozen=True)
class Bounds:
    """A worker's minimum and maximum concurrency, and the seconds within which a task should start."""

    min: int
    max: int
    target_wait: float
    dry_run: bool = False
    """Whether to stay at ``max`` and only log the chosen size."""

    @property
    def hold(self) -> float:
        """The seconds for which the load must stay low before the pool shrinks."""
        return min(max(_HOLD * self.target_wait, _SHORTEST_HOLD), _LONGEST_HOLD)


@dataclass(frozen=True)
class Load:
    """One measurement of a worker's load."""

    at: float
    """Time on the monotonic clock."""
    busy: int
    """Running tasks."""
    waiting: int
    """Prefetched tasks, plus this worker's share of its queues."""
    succeeded: int
    """Tasks that succeeded since the node's start."""
    ran: float
    """Their total run time in seconds."""
    age: float = 0.0
    """Median seconds for which the running tasks have been running."""


class Sizer:
    """Chooses a worker's concurrency from one load measurement per second. ``size`` is the initial value."""

    def __init__(self, bounds: Bounds, size: int) -> None:
        self.bounds = bounds
        #: Slots that the load needs, regardless of the bounds.
        self.need = 0
        #: The reason for the current size.
        self.why = "initial size"
        # The window counts measurements, not time: a disconnected period is not a period of low need.
        seconds = int(bounds.hold)
        # Tasks before the first measurement count as one interval.
        self._loads = deque([Load(-math.inf, 0, 0, 0, 0.0)], maxlen=seconds)
        self._run_time = 0.0
        self._needs = deque([size] * seconds, maxlen=seconds)

    def size(self, size: int, load: Load, capacity: float = math.inf) -> int:
        """Record the measurement ``load``, and return the concurrency that the worker should now have.

        ``size`` is the current concurrency. The pool does not grow beyond ``capacity``, the highest
        concurrency that the host has resources for.
        """
        self._loads.append(load)
        self._run_time = usual_run_time(self._loads, self._run_time)
        # Running tasks count too, or long tasks would be noticed only when the first one finishes.
        run_time = max(self._run_time, load.age)
        self.need = need(self._loads, run_time, self.bounds.target_wait)
        self._needs.append(self.need)
        wanted = step(self.bounds, size, self.need, max(self._needs), capacity)
        if wanted > size:
            self.why = f"{load.waiting} tasks of {run_time:.2g} s each were waiting"
        elif wanted < size:
            self.why = f"no more were needed for {self.bounds.hold:.0f} s"
        return wanted


def usual_run_time(loads: Sequence[Load], before: float) -> float:
    """Return the typical task duration in seconds during the load measurements ``loads``.

    This is the median of the mean durations between consecutive measurements, so one long task does not
    distort it. If no task succeeded in that period, return the previous estimate, ``before``.
    """
    took = [
        (later.ran - load.ran) / (later.succeeded - load.succeeded)
        for load, later in itertools.pairwise(loads)
        if later.succeeded > load.succeeded
    ]
    return median(took) if took else before


def need(loads: Sequence[Load], run_time: float, target_wait: float) -> int:
    """Return the concurrency needed for all waiting tasks to start within ``target_wait`` seconds."""
    now = loads[-1]
    recent = [load for load in loads if load.at >= now.at - _RECENT]
    busy = sum(load.busy for load in recent) / len(recent)
    seconds = now.at - recent[0].at
    grows = (now.waiting - recent[0].waiting) / seconds if seconds else 0.0
    tasks = busy + run_time * (grows + now.waiting / target_wait)
    # Never fewer than are busy, even while the backlog shrinks, and never more than there are tasks.
    return min(math.ceil(max(tasks, busy)), now.busy + now.waiting)


def step(bounds: Bounds, size: int, needed: int, recent_peak: int, capacity: float) -> int:
    """Return the next concurrency, starting from the current ``size`` and staying within ``bounds``.

    If ``needed`` exceeds ``size``, grow towards ``needed``, but not beyond the host's ``capacity``. Otherwise
    shrink to ``recent_peak``, the highest concurrency that was needed recently.
    """
    if needed > size:
        size = min(needed, size + max(size, _MORE), max(int(min(capacity, bounds.max)), size))
    elif recent_peak < size:
        size = recent_peak
    return min(max(size, bounds.min), bounds.max)


def share(waiting: int, nodes: int, turn: int) -> int:
    """Return this worker's share when a queue's ``waiting`` tasks are divided among ``nodes`` workers.

    ``turn`` is this worker's position, from 0 to nodes - 1. The lowest positions get the remainder.
    """
    return waiting // nodes + (turn < waiting % nodes)
