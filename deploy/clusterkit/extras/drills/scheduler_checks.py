"""Schedule a task every second, to measure gaps and duplicates during a scheduler failover."""

import contextlib
import itertools
import math
from dataclasses import dataclass
from typing import Final
lazy from collections.abc import Iterable, Iterator

from celery.schedules import schedule
from redbeat import RedBeatSchedulerEntry
from redbeat.schedulers import get_redis
lazy from celery import Celery

from clusterkit.runtime.core.builtin.drill import DRILL
lazy from clusterkit.extras.drills.executions import Execution

#: The sequence number of every scheduled task, which distinguishes these tasks from the producer's.
SCHEDULED: Final = -1
#: Seconds for which the active scheduler's host is down. A gap this long means that no standby took over.
OUTAGE: Final = 45
_INTERVAL: Final = 1.0
#: Seconds after which the schedule entry expires.
_LEFT_AFTER: Final = 1_800


@dataclass(frozen=True)
class ScheduleCheck:
    """Statistics of a task scheduled every second. ``longest_gap`` is the longest pause, in seconds."""

    count: int
    longest_gap: float
    twice: int
    """The number of duplicate runs, which occur when two schedulers are active at once."""

    @property
    def passed(self) -> bool:
        """Whether a standby took over during the outage, and no more tasks ran than were due."""
        return self.longest_gap < OUTAGE and not self.twice

    def __str__(self) -> str:
        return f"schedule: {self.count} tasks, longest gap {self.longest_gap:g} s, sent twice {self.twice}"


@contextlib.contextmanager
def every_second(app: Celery, drill: str) -> Iterator[None]:
    """Add a RedBeat entry that sends the drill's test task every second, until the `with` block exits."""
    entry = RedBeatSchedulerEntry(
        drill, DRILL, schedule(run_every=_INTERVAL, app=app), args=[drill, SCHEDULED, 0], app=app
    )
    entry.save()
    # If the drill is killed, the entry expires and RedBeat drops it.
    get_redis(app).expire(entry.key, _LEFT_AFTER)
    try:
        yield
    finally:
        entry.delete()


def count(executions: Iterable[Execution], until: float = 0.0) -> ScheduleCheck:
    """Count the runs of the once-a-second scheduled task, and find their longest gap and any duplicates.

    The time from the last run to the Unix time ``until`` also counts as a gap.
    """
    first: dict[str, float] = {}
    for each in executions:
        if each.number == SCHEDULED:  # a redelivered task counts only once
            first[each.task] = min(each.start, first.get(each.task, each.start))
    starts = sorted(first.values())
    gaps = [later - earlier for earlier, later in itertools.pairwise(starts)]
    due = math.ceil(sum(gaps) / _INTERVAL) + 1
    if starts and until > starts[-1]:
        gaps.append(until - starts[-1])
    return ScheduleCheck(len(starts), round(max(gaps, default=0), 1), max(len(starts) - due, 0))
