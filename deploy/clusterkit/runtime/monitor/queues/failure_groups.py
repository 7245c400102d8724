"""Counts failed tasks and dead letters by their cause, as the view Failed does for the history."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from clusterkit.runtime.monitor import causes

if TYPE_CHECKING:
    from clusterkit.runtime.monitor.queues.dead_message import DeadLetter


@dataclass(frozen=True)
class Group:
    """The number of failures that have the same task name and cause.

    ``error`` is the text of the newest failure, ``last`` its time in ISO 8601, and ``place`` its frame in the
    app's code.
    """

    count: int
    kind: str
    task: str
    error: str
    last: str
    place: str


class Groups:
    """Counts messages by task and cause."""

    def __init__(self) -> None:
        self._groups: dict[tuple[str, str, str], Group] = {}
        self.total = 0

    def add(self, dead: DeadLetter) -> None:
        """Count ``dead`` under its task and cause."""
        error, traceback, died = dead.error, dead.traceback, dead.died.isoformat() if dead.died else ""
        key = dead.kind, dead.task, causes.key(dead.task, error, traceback)
        known = self._groups.get(key)
        if known and known.last > died:  # a restored message is at the end of its queue
            error, died, place = known.error, known.last, known.place
        else:
            place = str(causes.place(dead.task, traceback) or "")
        self._groups[key] = Group(known.count + 1 if known else 1, dead.kind, dead.task, error, died, place)
        self.total += 1

    def largest_first(self) -> list[Group]:
        """Return the groups, sorted by descending count."""
        return sorted(self._groups.values(), key=lambda group: -group.count)
