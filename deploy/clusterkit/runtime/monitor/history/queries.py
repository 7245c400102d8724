"""Reads the history. Times are Unix seconds, durations are seconds, and a period excludes its end."""

# ruff: noqa: S608 - statements are built from constants, and all values are parameters

from __future__ import annotations

import contextlib
import json
import math
import sqlite3
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, Literal, NamedTuple

from clusterkit.runtime.contract.actions import Act
from clusterkit.runtime.contract.attempts import Link, State, text
from clusterkit.runtime.contract.formats import NewerFormatError
from clusterkit.runtime.contract.task_listing import Gap
from clusterkit.runtime.monitor import causes
from clusterkit.runtime.monitor.history import histogram, schema, selection, text_search, waiting
from clusterkit.runtime.monitor.history.selection import FAILURE, IS_DROPPED, IS_KEPT, IS_SKIPPED
from clusterkit.runtime.monitor.history.tasks import VIEWS, Task
from clusterkit.runtime.monitor.history.waiting import Oldest

#: Seconds by which the recorder may be behind before that counts as a gap.
MAX_LAG: Final = 30
#: Seconds after which a query is cancelled. While it runs, SQLite cannot reuse its write-ahead log.
_TIMEOUT: Final = 10
_LINKED: Final = "steps CROSS JOIN tasks ON number = steps.rowid WHERE steps MATCH :word"
_FROM_TOTALS: Final = """FROM totals WHERE step = :rows AND time > :since - :rows AND time < :until
    AND :name IN ('', name) AND :queue IN ('', queue)"""
_TOTALS: Final = f"""sum(succeeded), sum(failed), sum(retried),
    1.0 * sum(wait_sum) / sum(waits), max(wait_max), 1.0 * sum(run_sum) / sum(runs), max(run_max),
    total(run_sum), sum(cpu_sum), sum(memory_sum)
    {_FROM_TOTALS}"""


class HistoryError(Exception):
    """The history is missing or damaged, or a query took too long."""


@dataclass(frozen=True)
class Filter:
    """Conditions that a task must all meet. An empty value matches every task."""

    text: str = ""
    """An id, at least its first eight characters, or whole terms of the name, arguments and error. A term
    that ends in `*` is a prefix."""
    name: str = ""
    queue: str = ""
    state: str = ""
    """One of `VIEWS`, or else a `State`."""
    node: str = ""
    release: str = ""
    """With `node`, of the last attempt."""
    parent_id: str = ""
    since: float | None = None
    """With `until`, the period of the task's latest event."""
    until: float | None = None
    received_since: float | None = None
    """With `received_until`, the period in which a node last received the task."""
    received_until: float | None = None
    failed_since: float | None = None
    """With `failed_until`, a period in which the task failed, even if it has been retried since."""
    failed_until: float | None = None
    error_class: str = ""
    """The class of the latest error of a task that has failed, or its `ErrorGroup.cause`."""
    rerun: bool = False
    """Whether the task was delivered again after its node or process had died while running it."""
    kept: bool = False
    """Whether it is `Task.is_kept`."""
    closed: bool = False
    """Whether the state FAILURE includes dropped and skipped tasks, as it does for Celery."""
    prefix: str = ""
    """A `job_records.Job.prefix`."""
    finished: bool | None = None
    """Whether the task has ended or will not start. None matches both."""

    @property
    def is_tallied(self) -> bool:
        """Whether the history keeps a running count of the matches, so that any number is quick to count."""
        return Filter(**{name: getattr(self, name) for name in selection.TALLIED}) == self


class Span(NamedTuple):
    """A number of tasks, and the earliest and the latest of their last events."""

    tasks: int
    first: float
    last: float


class Stale(NamedTuple):
    """The fields of a `Task` that decide whether to review it."""

    id: str
    node: str
    updated: float


class Kept(NamedTuple):
    """Identifies the message of a failed task."""

    sent: float | None
    is_dead: bool
    """Whether it is in the queue of dead letters, and not in that of failed tasks."""
    chord: str = ""
    """The group id of the chord of which the task, or its chain, is a member."""


class ErrorGroup(NamedTuple):
    """The tasks of one name whose errors have the same cause."""

    name: str
    cause: str
    """A `causes.key`."""
    tasks: int
    last: float
    """When the latest of the tasks failed."""
    error: str
    """The whole error of that task."""
    place: str
    """Where the app's code has raised that error, if that is known."""
    kept: int
    """The number of tasks that can be retried."""


class Totals(NamedTuple):
    """The attempts of a period. A mean is None if nothing was measured."""

    succeeded: int = 0
    failed: int = 0
    retried: int = 0
    wait_mean: float | None = None
    wait_max: float = 0
    run_mean: float | None = None
    run_max: float = 0
    run_sum: float = 0
    cpu_sum: float | None = None
    memory_sum: float | None = None
    """Bytes by which the attempts raised their processes' peak memory."""


class Percentiles(NamedTuple):
    """Seconds, within 10 %, or None if nothing was measured."""

    wait_median: float | None = None
    wait_p95: float | None = None
    run_median: float | None = None
    run_p95: float | None = None


class ReleaseMark(NamedTuple):
    """The first event of a release's first node."""

    time: float
    name: str
    kind: Literal["release", "rollback", "seen"]
    """A rollback starts a release that ran before the previous one. If "seen", the start was not recorded."""


class Coverage(NamedTuple):
    """The period that the history covers."""

    since: float
    """The start of the totals: when recording began, or what pruning has left."""
    until: float
    """The recorder has read all events that the broker had at this time."""
    pruned: float
    """The last event of the newest deleted task, or 0. It is after `since` if the size limit has cut in."""
    oldest_failure: float | None
    """The last event of the oldest failed task. The size limit deletes successes first."""

    @classmethod
    def read(cls, database: sqlite3.Connection) -> Coverage:
        """Return the coverage of an open history."""
        oldest_failure = f"SELECT min(updated) FROM tasks WHERE state = {FAILURE}"
        query = f"SELECT since, until, pruned, ({oldest_failure}) FROM progress"
        return cls(*database.execute(query).fetchall()[0])

    def complete_since(self, state: str = "") -> float:
        """Return the time after which no task in ``state``, or in any state, was deleted."""
        if state == "FAILURE" and self.oldest_failure:
            return max(self.since, min(self.oldest_failure, self.pruned))
        return max(self.since, self.pruned)


@dataclass(frozen=True)
class History:
    """The history in the file ``path``. Any thread may call the methods, which raise `HistoryError`."""

    path: Path

    def task(self, task_id: str) -> Task | None:
        """Return the task with exactly this id, or None."""
        return next(iter(self.tasks([task_id])), None)

    def tasks(self, ids: Iterable[str]) -> list[Task]:
        """Return those of the tasks that the history has, in any order."""
        with self._connect() as database:
            return _tasks(database, schema.Rows(database).find(map(text, ids), {}))

    def acts(self, task_id: str) -> list[Act]:
        """Return what operators have done to a task, oldest first."""
        query = "SELECT action, verb, who, at, outcome FROM acts WHERE task = :task ORDER BY at"
        return [Act(*row) for row in self._rows(query, task=schema.pack_id(text(task_id)))]

    def search(self, wanted: Filter, limit: int = 50, offset: int = 0) -> list[Task]:
        """Return matching tasks, newest first: by their first event with a text, and else by their latest."""
        source, values = selection.of(vars(wanted))
        order = "words.rowid" if values["match"] else "updated"
        numbers = f"SELECT number FROM {source} ORDER BY {order} DESC LIMIT :limit OFFSET :offset"
        order = "number" if values["match"] else "updated DESC, number"
        query = f"SELECT * FROM tasks WHERE number IN ({numbers}) ORDER BY {order} DESC"
        return self._select(query, limit=limit, offset=offset, **values)

    def kept(self, wanted: Filter, limit: int = -1) -> dict[str, Kept]:
        """Return the matching tasks that can be retried at one moment, by id. 100,000 take 25 MB."""
        source, values = selection.of(vars(wanted) | {"kept": True})
        sent = f"iif(outcome = {FAILURE}, updated + 1.0 * published / {schema.TICKS}, NULL)"
        chord = """SELECT json_extract(value, '$[1]') FROM json_each(links)
            WHERE json_extract(value, '$[0]') = 'chord' AND json_extract(value, '$[4]') IS NOT NULL"""
        query = f"SELECT id, {sent}, json_extract(details, '$.dead'), ({chord}) FROM {source} LIMIT :limit"
        return {
            schema.unpack_id(task_id): Kept(at, bool(is_dead), group_id or "")
            for task_id, at, is_dead, group_id in self._rows(query, limit=limit, **values)
        }

    def ids(self, wanted: Filter, limit: int) -> list[str]:
        """Return the ids of up to ``limit`` matching tasks, in any order."""
        source, values = selection.of(vars(wanted))
        rows = self._rows(f"SELECT id FROM {source} LIMIT :limit", limit=limit, **values)
        return [schema.unpack_id(task_id) for (task_id,) in rows]

    def spans(self, wanted: Filter) -> dict[State, Span]:
        """Return the matching tasks of each state that has any."""
        source, values = selection.of(vars(wanted))
        query = f"SELECT state, count(*), min(updated), max(updated) FROM {source} GROUP BY state"
        return {schema.STATES[state]: Span(*span) for state, *span in self._rows(query, **values)}

    def count(self, wanted: Filter, limit: int = 10_000) -> int:
        """Return the number of matching tasks, up to ``limit``; -1 counts all."""
        with self._connect() as database:
            return _count(database, wanted, limit)

    def counts(self, wanted: Filter, limit: int = 10_000) -> dict[str, int]:
        """Return the `count` of each of `VIEWS`. The state of ``wanted`` is ignored."""
        with self._connect() as database:
            return {view: _count(database, replace(wanted, state=view), limit) for view in VIEWS}

    def error_groups(self, wanted: Filter, limit: int = 50) -> list[ErrorGroup]:
        """Return the largest groups of the matching tasks that have failed, even if they were retried.

        Dropped and skipped tasks are in no group.
        """
        if wanted.is_tallied and wanted.state == "FAILURE":
            fields = vars(wanted) | {"closed": False}
            source, values = selection.of_tallies(fields)
            newest = f"""SELECT number FROM {selection.of(fields, "by_cause")[0]} AND state = {FAILURE}
                AND name = tallies.name AND error_class = tallies.error_class ORDER BY failed DESC LIMIT 1"""
            counted = f"sum(tasks) AS count, sum(tasks * is_kept) AS kept, ({newest}) AS newest FROM {source}"
        else:
            source, values = selection.of(vars(wanted) | {"failed_since": wanted.failed_since or 1})
            counted = f"""count(*) AS count, sum({IS_KEPT}) AS kept, number AS newest, max(failed)
                FROM {source} AND NOT ({IS_DROPPED} OR {IS_SKIPPED})"""
        query = f"""SELECT name, error_class, count, failed, error, traceback, kept
            FROM (SELECT {counted} GROUP BY name, error_class) CROSS JOIN tasks ON number = newest
            ORDER BY count DESC, failed DESC LIMIT :limit"""
        with self._connect() as database:
            groups = []
            for label, *columns, traceback, kept in database.execute(query, values | {"limit": limit}):
                name = schema.Rows(database).text(label)
                groups.append(
                    ErrorGroup._make([name, *columns, str(causes.place(name, traceback) or ""), kept])
                )
            return groups

    def children(self, ids: Sequence[str]) -> dict[str, list[str]]:
        """Return the ids of the first 10,000 tasks that each of these tasks has sent."""
        query = f"SELECT id FROM {schema.MATCHING} WHERE words MATCH ? AND parent_id = ? LIMIT 10000"
        children = {}
        with self._connect() as database:
            for parent in ids:
                rows = database.execute(query, (schema.id_word(parent, "p"), schema.pack_id(parent)))
                children[parent] = [schema.unpack_id(task_id) for (task_id,) in rows]
        return children

    def before(self, kind: str, step_id: str) -> Task | None:
        """Return the first task whose `links` have this later step of a workflow, or None."""
        word = schema.id_word(text(step_id), kind)
        return next(iter(self._select(f"SELECT tasks.* FROM {_LINKED} LIMIT 1", word=word)), None)

    def upstream(self, step: Link, group_id: str, limit: int) -> list[Task]:
        """Return tasks with this later ``step`` that are not direct members of a group, failures first."""
        where = f"{_LINKED} AND json_extract(links, '$[0][1]') != :group_id"
        order = f"NOT {schema.among([State.FAILURE, State.REVOKED])}, {schema.among([State.SUCCESS])}"
        numbers = f"SELECT number FROM {where} ORDER BY {order} LIMIT :limit"
        query = f"SELECT * FROM tasks WHERE number IN ({numbers}) ORDER BY {order}"
        return self._select(query, word=schema.id_word(step.id, step.kind), group_id=group_id, limit=limit)

    def members(self, kind: str, group_id: str, limit: int = 100) -> list[Task]:
        """Return the members of a "group" or "chord" by position: failures first, and successes last."""
        failures = schema.among([State.FAILURE, State.REVOKED])
        order = f"NOT {failures}, {schema.among([State.SUCCESS])}, json_extract(links, '$[0][4]')"
        numbers = f"SELECT number FROM {_LINKED} ORDER BY {order} LIMIT :limit"
        query = f"SELECT * FROM tasks WHERE number IN ({numbers}) ORDER BY {order}"
        return self._select(query, word=schema.id_word(text(group_id), f"member{kind}"), limit=limit)

    def member_counts(self, kind: str, group_id: str) -> dict[str, int]:
        """Return the number of `members` in each state, or SKIPPED."""
        query = f"SELECT state, state = {FAILURE} AND {IS_SKIPPED}, count(*) FROM {_LINKED} GROUP BY 1, 2"
        rows = self._rows(query, word=schema.id_word(text(group_id), f"member{kind}"))
        return {"SKIPPED" if is_skipped else schema.STATES[state]: count for state, is_skipped, count in rows}

    def has_each_position(self, kind: str, group_id: str) -> bool:
        """Return whether there are `members`, and no position before the last one is missing."""
        position = "json_extract(links, '$[0][4]')"
        query = f"SELECT count(DISTINCT {position}) = max({position}) + 1 FROM {_LINKED}"
        return bool(self._rows(query, word=schema.id_word(text(group_id), f"member{kind}"))[0][0])

    def stale(
        self,
        states: Iterable[State],
        since: float = 0,
        before: float = math.inf,
        queues: Iterable[str] | None = None,
        limit: int = -1,
    ) -> list[Stale]:
        """Return tasks whose latest event is in a period, and that were due before its end."""
        source, values = "by_state WHERE", {"since": since, "before": before, "limit": limit}
        if queues is not None:
            labels = f"SELECT {schema.label('value')} FROM json_each(:queues)"
            source = f"by_queue WHERE queue IN ({labels}) AND"
        query = f"""SELECT id, node, updated FROM tasks INDEXED BY {source} {schema.among(states)}
            AND updated >= :since AND updated < :before AND coalesce(due, 0) < :before LIMIT :limit"""
        with self._connect() as database:
            rows = database.execute(query, {**values, "queues": json.dumps(list(queues or ()))}).fetchall()
            node_of = schema.Rows(database).text
            return [Stale(schema.unpack_id(task_id), node_of(node or ""), at) for task_id, node, at in rows]

    def waiting(self, queue: str, at: float, limit: int, after: float = 0) -> tuple[list[Oldest], int]:
        """Return `waiting.oldest`, and `waiting.count` up to ``limit``."""
        with self._connect() as database:
            return waiting.oldest(database, queue, at, 1, after), waiting.count(database, queue, at, limit)

    def names(self) -> list[str]:
        """Return the sorted names of the tasks that have run."""
        query = f"SELECT DISTINCT name FROM totals WHERE step = {schema.HOUR} AND name != '' ORDER BY name"
        return [name for (name,) in self._rows(query)]

    def series(
        self, since: float, until: float, step: int, name: str = "", queue: str = ""
    ) -> dict[int, Totals]:
        """Return the totals of every ``step`` seconds by their start, which is a multiple of ``step``.

        ``step`` is whole minutes for the last two days, or whole hours.
        """
        start = int(since - since % step)
        query = f"SELECT time - time % :step, {_TOTALS} GROUP BY 1"
        resolution = schema.MINUTE if step % schema.HOUR else schema.HOUR
        rows = self._rows(query, step=step, rows=resolution, since=start, until=until, name=name, queue=queue)
        empty = dict.fromkeys(range(start, math.ceil(until), step), Totals())
        return empty | {row[0]: Totals(*row[1:]) for row in rows}

    def percentiles(
        self, since: float, until: float, step: int, name: str = "", queue: str = ""
    ) -> dict[int, Percentiles]:
        """Return the median and the 95th percentile for each point of `series`."""
        start = int(since - since % step)
        query = f"SELECT time - time % :step, wait_histogram, run_histogram {_FROM_TOTALS}"
        resolution = schema.MINUTE if step % schema.HOUR else schema.HOUR
        rows = self._rows(query, step=step, rows=resolution, since=start, until=until, name=name, queue=queue)
        waits: dict[int, list[bytes]] = defaultdict(list)
        runs: dict[int, list[bytes]] = defaultdict(list)
        for at, wait, run in rows:
            waits[at].append(wait)
            runs[at].append(run)
        return {
            at: Percentiles(
                *histogram.percentiles(waits[at], 0.5, 0.95), *histogram.percentiles(runs[at], 0.5, 0.95)
            )
            for at in range(start, math.ceil(until), step)
        }

    def backlog(self, since: int, step: int, queue: str = "") -> dict[int, int]:
        """Return the most ready messages for each point of `series` at which the broker was asked."""
        query = """SELECT time - time % :step, max(ready) FROM backlog
            WHERE step = :rows AND time >= :since AND queue = :queue GROUP BY 1"""
        resolution = schema.MINUTE if step % schema.HOUR else schema.HOUR
        return dict(self._rows(query, step=step, rows=resolution, since=since, queue=queue))

    def by_name(self, since: float, until: float, name: str = "", queue: str = "") -> dict[str, Totals]:
        """Return the totals of each task name, for whole minutes, or whole hours beyond two days."""
        resolution = schema.MINUTE if since > time.time() - schema.MINUTES_KEPT else schema.HOUR
        rows = self._rows(
            f"SELECT name, {_TOTALS} GROUP BY 1",
            rows=resolution,
            since=since,
            until=until,
            name=name,
            queue=queue,
        )
        return {row[0]: Totals(*row[1:]) for row in rows}

    def first_failure(self, since: int, until: int, name: str, queue: str) -> tuple[float, str]:
        """Return the time and the release (or "") of the first failure in one minute or hour that has one."""
        at, release = self._of_point("min(first_failure), first_release", since, until, name, queue)
        return at or since, release or ""

    def last_failure(self, since: int, until: int, name: str, queue: str) -> float:
        """Return the time of the last failure in one minute or hour that has one."""
        (at,) = self._of_point("max(last_failure)", since, until, name, queue)
        return at or until

    def _of_point(
        self, aggregates: str, since: int, until: int, name: str, queue: str
    ) -> Sequence[schema.SqlValue]:
        query = f"SELECT {aggregates} {_FROM_TOTALS}"
        return self._rows(query, rows=until - since, since=since, until=until, name=name, queue=queue)[0]

    def releases(self, since: float = 0) -> list[ReleaseMark]:
        """Return the marks of the releases and rollbacks from ``since`` on, oldest first."""
        marks: list[ReleaseMark] = []
        first: dict[str, ReleaseMark] = {}
        for at, name in self._rows("SELECT time, name FROM releases ORDER BY abs(time)"):
            mark = ReleaseMark(abs(at), name, "seen" if at < 0 else "release")
            if name in first and at > 0:
                previous = first[marks[-1].name]
                # Two releases that were both already running send their heartbeats in any order.
                if first[name].time < previous.time and {first[name].kind, previous.kind} != {"seen"}:
                    mark = mark._replace(kind="rollback")
            first.setdefault(name, mark)
            marks.append(mark)
        return [mark for mark in marks if mark.time >= since]

    def coverage(self) -> Coverage:
        """Return the period that the history covers."""
        with self._connect() as database:
            return Coverage.read(database)

    def gaps(self, since: float = 0) -> list[Gap]:
        """Return the gaps that end after ``since``, oldest first. The last ends now if the recorder lags."""
        with self._connect() as database:
            return _gaps(database, since)

    def _select(self, query: str, **values: object) -> list[Task]:
        with self._connect() as database:
            return _tasks(database, database.execute(query, values).fetchall())

    def _rows(self, query: str, **values: object) -> list[tuple[schema.SqlValue, ...]]:
        with self._connect() as database:
            return database.execute(query, values).fetchall()

    @contextlib.contextmanager
    def _connect(self) -> Iterator[sqlite3.Connection]:
        """Open the file for one query, because the recorder replaces a damaged file."""
        deadline = time.monotonic() + _TIMEOUT
        try:
            with contextlib.closing(
                sqlite3.connect(f"{self.path.absolute().as_uri()}?mode=ro", uri=True)
            ) as database:
                database.set_progress_handler(lambda: time.monotonic() > deadline, 100_000)
                database.create_function("has_terms", 3, text_search.has_terms)
                schema.check_version(database)
                yield database
        except NewerFormatError as error:
            raise HistoryError(f"{error}; {error.next_step}") from error
        except sqlite3.Error as error:
            schema.report_damage(self.path, error)
            if time.monotonic() > deadline:
                raise HistoryError(
                    f"the search took more than {_TIMEOUT} s; choose a shorter period"
                ) from error
            raise HistoryError(f"cannot read the task history {self.path}: {error}") from error


def _count(database: sqlite3.Connection, wanted: Filter, limit: int) -> int:
    if not wanted.is_tallied or wanted.state == "DELAYED":
        source, values = selection.of(vars(wanted))
        query = f"SELECT count(*) FROM (SELECT 1 FROM {source} LIMIT :limit)"
    else:
        source, values = selection.of_tallies(vars(wanted))
        query = f"SELECT (SELECT total(tasks) FROM {source})"
        if wanted.state == "WAITING":
            query += f" - (SELECT count(*) FROM {selection.of(vars(wanted) | {'state': 'DELAYED'})[0]})"
    count = int(database.execute(query, values | {"limit": limit}).fetchall()[0][0])
    return count if limit < 0 else min(count, limit)


def _gaps(database: sqlite3.Connection, since: float = 0) -> list[Gap]:
    rows = database.execute("SELECT * FROM gaps WHERE until > ? ORDER BY since", (since,)).fetchall()
    recorded = database.execute("SELECT until FROM progress").fetchall()[0][0]
    if recorded < time.time() - MAX_LAG:
        rows.append((recorded, time.time(), "the recorder is stopped or behind"))
    return [Gap(*row) for row in rows]


def _tasks(database: sqlite3.Connection, rows: Iterable[Sequence[schema.SqlValue]]) -> list[Task]:
    tasks = list(map(schema.Rows(database).from_row, rows))
    complete_since = max((gap.until for gap in _gaps(database)), default=0)
    for task in tasks:
        task.note_gap(complete_since)
    return tasks
