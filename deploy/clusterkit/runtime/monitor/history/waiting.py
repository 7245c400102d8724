"""The history's table of the tasks that have not started, from which a queue's oldest one is read.

An index of `tasks` would not do: a deferral overwrites the due time, and the time of sending is by the
producer's clock. Here a task's wait begins no later than now, and no earlier than the recorder's last
complete reading of its queue, so a wrong clock shifts it by a few seconds at most.

A purge sends no event, and a node that crashes loses some. `forget` removes such tasks by the broker's count.
"""

# ruff: noqa: S608 - statements are built from constants, and all values are parameters

from __future__ import annotations

import math
import sqlite3
import time
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from clusterkit.runtime.contract.attempts import FINAL, State
from clusterkit.runtime.monitor.history import schema
from clusterkit.runtime.monitor.history.tasks import Task

#: It needs no version, because no release reads a table that it lacks. Times are Unix seconds: a task has
#: waited `since`, and `arrives` in its queue after a `delay` in the delay queues. A revoked task has expired.
TABLE: Final = """
CREATE TABLE IF NOT EXISTS waiting (number INTEGER PRIMARY KEY, queue, since, arrives, delay, expires);
CREATE INDEX IF NOT EXISTS by_wait ON waiting (queue, since, arrives, delay, expires);"""
#: The attempts that do not end a wait.
UNSTARTED: Final = frozenset({State.RECEIVED, State.DEFERRED, State.REQUEUED})
#: Seconds after which the broker's counts include a message.
COUNTED: Final = 15
_LISTED: Final = UNSTARTED | {State.PENDING, State.RETRY}
#: Seconds that an event takes to reach the broker.
_IN_TRANSIT: Final = 2
_SAVE: Final = """INSERT INTO waiting VALUES (?1, ?2, ?3, max(?3, ?4), ?5, ?6)
    ON CONFLICT DO UPDATE SET queue = ?2, arrives = max(since, ?4), delay = ?5, expires = ?6"""
_ARRIVED: Final = "FROM waiting WHERE queue = :queue AND since <= :at AND arrives <= :at"


class Room(NamedTuple):
    """The most messages that the broker has lately had for a task queue."""

    ready: int
    unacknowledged: int
    overdue: Mapping[int, int]
    """Seconds of a delay queue -> the number of its messages that may be overdue."""


class Oldest(NamedTuple):
    """The task that has waited longest, with the columns of its row."""

    task: Task
    since: float
    arrives: float
    delay: float


def save(database: sqlite3.Connection, tasks: Iterable[tuple[int, Task]], heard: Mapping[str, bool]) -> None:
    """Update the rows of ``tasks``, by their numbers.

    ``heard`` has the ids of those with a new event, and whether an attempt has started or ended.
    """
    now, ended, revoked, rows = time.time(), [], [], []
    earliest = min(database.execute("SELECT until FROM progress").fetchall()[0][0] - _IN_TRANSIT, now)
    for number, task in tasks:
        if heard.get(task.id) or task.stored in FINAL:
            ended.append(number)
        elif task.revoked:
            revoked.append(number)
        if task.id in heard and task.reported in _LISTED:
            rows.append((number, task.queue, *_columns(task, earliest, now)))
    database.executemany("DELETE FROM waiting WHERE number = ?", zip(ended))
    database.executemany("UPDATE waiting SET expires = 0 WHERE number = ?", zip(revoked))
    database.executemany(_SAVE, rows)


def _columns(task: Task, earliest: float, now: float) -> tuple[float, float, float, float]:
    state, due, updated = task.reported, task.due or 0, min(task.updated, now)
    since = max(min(task.sent or now, updated) if state is not State.RETRY else updated, earliest)
    delay = 0.0 if state is State.RECEIVED else max(due - task.updated, 0)
    if state is not State.DEFERRED:  # its due time is only that of its return
        since = max(since + (delay if state is State.PENDING else 0), due)
    expires = task.expires or math.inf
    if state is State.PENDING:  # by the producer's clock
        expires += max(earliest - task.updated, 0)
    return since, max(updated, due), delay, 0 if task.revoked else expires


def oldest(
    database: sqlite3.Connection, queue: str, at: float, limit: int = 1, after: float = 0
) -> list[Oldest]:
    """Return the tasks of ``queue`` that have waited longest at the time ``at``.

    Omit those that did not arrive ``after`` that time, unless they may still be in a delay queue.
    """
    query = """SELECT since, arrives, delay, tasks.* FROM waiting CROSS JOIN tasks USING (number)
        WHERE waiting.queue = ?1 AND since <= ?2 AND waiting.expires > ?2 AND (delay OR arrives > ?4)
        ORDER BY since LIMIT ?3"""
    rows = database.execute(query, (queue, at, limit, after)).fetchall()
    from_row = schema.Rows(database).from_row
    return [Oldest(from_row(row[3:]), *row[:3]) for row in rows]


def count(database: sqlite3.Connection, queue: str, at: float, limit: int) -> int:
    """Return the number of tasks that should be in ``queue`` at the time ``at``, up to ``limit``."""
    query = f"SELECT count(*) FROM (SELECT 1 {_ARRIVED} LIMIT :limit)"
    return int(database.execute(query, {"queue": queue, "at": at, "limit": limit}).fetchall()[0][0])


def forget(database: sqlite3.Connection, queue: str, room: Room, at: float) -> None:
    """Delete the oldest tasks that had arrived in ``queue`` by the time ``at``, beyond its ``room``."""
    values: dict[str, object] = {"queue": queue, "at": at}
    is_running = f"queue = {schema.label(':queue')} AND {schema.among([State.STARTED])}"
    query = f"SELECT (SELECT count(*) FROM tasks WHERE {is_running}), max(delay) {_ARRIVED}"
    running, longest = database.execute(query, values).fetchall()[0]
    if longest is None:
        return
    in_queue = room.ready + max(room.unacknowledged - running, 0)
    overdue = sum(length for seconds, length in room.overdue.items() if seconds <= longest + 1 and longest)
    for condition, kept in (("NOT delay", in_queue), ("1", in_queue + overdue)):
        excess = f"SELECT number {_ARRIVED} AND {condition} ORDER BY since DESC LIMIT -1 OFFSET {kept}"
        database.execute(f"DELETE FROM waiting WHERE number IN ({excess})", values)
