"""The rule by which a worker node sizes itself, apart from where its figures come from.

Tasks are to begin within ``target_wait`` seconds. The age of the oldest message says that they do not when it
is too late. How many wait and how long each runs say it at once: 1000 tasks of a millisecond need no more
processes, and 5 of a minute need 5. So a node takes as many slots as

    slots in use + run time x (growth of the backlog per second + backlog / target_wait)

at once, and fewer when it has needed fewer for a while. As with Kubernetes' Horizontal Pod Autoscaler it
then goes down to the most that it needed in that while, and goes up to twice its size at most, or 4 more.
"""

from __future__ import annotations

import itertools
import math
from collections import deque
from dataclasses import dataclass
from statistics import median
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Sequence

#: Seconds over which the use of the slots and the growth of the backlog are taken.
_RECENT: Final = 5.0
#: Slots that a node gets in one go, however few it has.
_MORE: Final = 4
#: What a smaller need has to last, as a multiple of `target_wait`, and its limits in seconds.
_HOLD: Final = 10
_SHORTEST_HOLD: Final = 10.0
_LONGEST_HOLD: Final = 300.0


@dataclass(frozen=True)
class Bounds:
    """What the inventory says of a node that sizes itself; ``target_wait`` in seconds."""

    min: int
    max: int
    target_wait: float
    dry_run: bool = False
    """Whether it stays at ``max``, and only says which size it would take."""

    @property
    def hold(self) -> float:
        """Seconds for which a node has to need less before it gets smaller."""
        return min(max(_HOLD * self.target_wait, _SHORTEST_HOLD), _LONGEST_HOLD)


@dataclass(frozen=True)
class Look:
    """What a worker node sees of its work at one time."""

    at: float
    """Seconds, by a clock that only goes forward."""
    busy: int
    """Tasks that run."""
    waiting: int
    """Tasks that wait for this node: those it has taken in advance, and its share of the queues."""
    ended: int
    """Tasks that succeeded since the node's start."""
    ran: float
    """Seconds that these ran, all together."""
    age: float = 0.0
    """Seconds that half of those which run now have run at most."""


class Sizer:
    """Says how many tasks a node should run at once that began with ``size``; it looks once a second."""

    def __init__(self, bounds: Bounds, size: int) -> None:
        self.bounds = bounds
        #: Tasks at once that its work would take, whatever the limits.
        self.need = 0
        #: Why it has its size.
        self.why = "it began so"
        # By number and not by time: a node that was cut off has not needed less meanwhile.
        seconds = int(bounds.hold)
        # What ran before the first look counts as one second.
        self._looks = deque([Look(-math.inf, 0, 0, 0, 0.0)], maxlen=seconds)
        #: Seconds that a task usually takes.
        self._run_time = 0.0
        # At first it needs what it has, as far as anybody knows.
        self._needs = deque([size] * seconds, maxlen=seconds)

    def size(self, size: int, look: Look, most: float = math.inf) -> int:
        """Return the size that a node of ``size`` should have; its host has room for ``most``."""
        self._looks.append(look)
        self._run_time = usual_run_time(self._looks, self._run_time)
        # Those that run count as well: the first of many long ones has not ended when it matters.
        run_time = max(self._run_time, look.age)
        self.need = need(self._looks, run_time, self.bounds.target_wait)
        self._needs.append(self.need)
        wanted = step(self.bounds, size, self.need, max(self._needs), most)
        if wanted > size:
            self.why = f"{look.waiting} tasks waited, of {run_time:.2g} s each"
        elif wanted < size:
            self.why = f"for {self.bounds.hold:.0f} s it needed no more"
        return wanted


def usual_run_time(looks: Sequence[Look], before: float) -> float:
    """Return how many seconds a task takes, as far as ``looks`` tell; as ``before`` if none ended.

    It is the median of what those took that ended between one look and the next. One task of an hour among
    many short ones would have the mean of all say that each takes seconds.
    """
    took = [
        (later.ran - look.ran) / (later.ended - look.ended)
        for look, later in itertools.pairwise(looks)
        if later.ended > look.ended
    ]
    return median(took) if took else before


def need(looks: Sequence[Look], run_time: float, target_wait: float) -> int:
    """Return how many tasks have to run at once for all that wait to begin within ``target_wait`` seconds."""
    now = looks[-1]
    recent = [look for look in looks if look.at >= now.at - _RECENT]
    busy = sum(look.busy for look in recent) / len(recent)
    seconds = now.at - recent[0].at
    grows = (now.waiting - recent[0].waiting) / seconds if seconds else 0.0
    tasks = busy + run_time * (grows + now.waiting / target_wait)
    # While the backlog shrinks the slots in use may be more than it takes; and no task needs two.
    return min(math.ceil(max(tasks, busy)), now.busy + now.waiting)


def step(bounds: Bounds, size: int, needed: int, lately: int, most: float) -> int:
    """Return the next size of a node that needs so many slots now, and at most ``lately`` in a while."""
    if needed > size:
        size = min(needed, size + max(size, _MORE), max(int(min(most, bounds.max)), size))
    elif lately < size:
        size = lately
    return min(max(size, bounds.min), bounds.max)


def share(waiting: int, nodes: int, turn: int) -> int:
    """Return how many of the tasks that wait in a queue one of its ``nodes`` takes care of.

    Each takes its part, so that not all grow for the same tasks. What is left over goes to those whose
    ``turn`` (0 to nodes - 1) it is, which changes: one of them may have no room for it.
    """
    return waiting // nodes + (turn < waiting % nodes)
