"""Reads the history. Times are Unix seconds, durations are seconds, and a period excludes its end."""

# ruff: noqa: S608 - statements are built from constants, and all values are parameters

from __future__ import annotations

import contextlib
import json
import math
import re
import sqlite3
import time
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple

from clusterkit.runtime.contract.task_listing import Gap
from clusterkit.runtime.monitor.history import schema
from clusterkit.runtime.monitor.history.tasks import GONE, IN_BROKER, UNFINISHED, text

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from clusterkit.runtime.monitor.history.tasks import Task

#: Seconds by which the recorder may be behind before that counts as a gap.
MAX_LAG: Final = 30
#: Seconds after which a query is cancelled. While it runs, SQLite cannot reuse its write-ahead log.
_TIMEOUT: Final = 10
_VIEWS: Final = {
    "WAITING": f"state IN {IN_BROKER} AND coalesce(due, 0) <= :now",
    "DELAYED": f"state IN {IN_BROKER} AND due > :now",
    "REVOKED": f"""state IN {(*IN_BROKER, "REVOKED")}
        AND (state = 'REVOKED' OR id IN (SELECT value FROM json_each(:revoked)))""",
}
_CONDITIONS: Final = {
    "name": "name = :name",
    "queue": "queue = :queue",
    "node": "node = :node",
    "parent_id": "parent_id = :parent_id",
    "since": "updated >= :since",
    "until": "updated < :until",
    "received_since": "json_extract(attempts, '$[#-1].received') >= :received_since",
    "received_until": "json_extract(attempts, '$[#-1].received') <= :received_until",
}
_TEXT: Final = "printf(' %s %s %s %s %s ', id, name, args, kwargs, error)"
_FROM_TOTALS: Final = """FROM totals WHERE step = :rows AND time > :since - :rows AND time < :until
    AND :name IN ('', name) AND :queue IN ('', queue)"""
_TOTALS: Final = f"""sum(succeeded), sum(failed), sum(retried),
    1.0 * sum(wait_sum) / sum(waits), max(wait_max), 1.0 * sum(run_sum) / sum(runs), max(run_max)
    {_FROM_TOTALS}"""


class HistoryError(Exception):
    """The history is missing or damaged, or a query took too long."""


@dataclass(frozen=True)
class Filter:
    """Conditions that a task must all meet. An empty value matches every task."""

    text: str = ""
    """An id, at least its first eight characters, or whole words of the name, arguments and error."""
    name: str = ""
    queue: str = ""
    state: str = ""
    """A `Task.state`; or WAITING or DELAYED, which divide the tasks in the broker by their due time."""
    node: str = ""
    parent_id: str = ""
    since: float | None = None
    """With `until`, the period of the task's latest event."""
    until: float | None = None
    received_since: float | None = None
    """With `received_until`, the period in which a node last received the task."""
    received_until: float | None = None
    revoked: tuple[str, ...] = ()
    """Ids that REVOKED also matches while they are in the broker, where a revoke causes no event."""


class Totals(NamedTuple):
    """The attempts of a period. A mean is None if nothing was measured."""

    succeeded: int = 0
    failed: int = 0
    retried: int = 0
    wait_mean: float | None = None
    wait_max: float = 0
    run_mean: float | None = None
    run_max: float = 0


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
        oldest_failure = "SELECT min(updated) FROM tasks WHERE state = 'FAILURE'"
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
        with self._connect() as database:
            row = schema.find(database, text(task_id))
        return self._tasks([row])[0] if row else None

    def search(self, wanted: Filter, limit: int = 50, offset: int = 0) -> list[Task]:
        """Return matching tasks, newest first: by their first event with a text, and else by their latest."""
        source, values = _selection(wanted)
        order = "words.rowid" if values["match"] else "updated"
        query = f"SELECT tasks.* FROM {source} ORDER BY {order} DESC LIMIT :limit OFFSET :offset"
        return self._tasks(self._rows(query, limit=limit, offset=offset, **values))

    def count(self, wanted: Filter, limit: int = 10_000) -> int:
        """Return the number of matching tasks, up to ``limit``; -1 counts all."""
        source, values = _selection(wanted)
        query = f"SELECT count(*) FROM (SELECT 1 FROM {source} LIMIT :limit)"
        return int(self._rows(query, limit=limit, **values)[0][0])

    def children(self, ids: Sequence[str]) -> dict[str, list[str]]:
        """Return the ids of the first 10,000 tasks that each of these tasks has sent."""
        query = f"SELECT id FROM {schema.MATCHING} WHERE words MATCH ? AND parent_id = ? LIMIT 10000"
        with self._connect() as database:
            return {
                parent: [row[0] for row in database.execute(query, (f"p{schema.id_word(parent)}", parent))]
                for parent in ids
            }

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

    def _of_point(self, aggregates: str, since: int, until: int, name: str, queue: str) -> Any:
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
        rows = self._rows("SELECT * FROM gaps WHERE until > :since ORDER BY since", since=since)
        recorded = self.coverage().until
        if recorded < time.time() - MAX_LAG:
            rows.append((recorded, time.time(), "the recorder is stopped or behind"))
        return [Gap(*row) for row in rows]

    def _tasks(self, rows: list[Sequence[Any]]) -> list[Task]:
        with self._connect():  # reports a damaged row
            tasks = [schema.from_row(row) for row in rows]
        complete_since = max((gap.until for gap in self.gaps()), default=0)
        for task in tasks:
            has_expired = task.state in IN_BROKER and (task.expires or math.inf) < time.time()
            is_before_gap = max(task.updated, task.due or 0) < complete_since
            task.uncertain = task.state in UNFINISHED and (has_expired or is_before_gap)
            if task.state == GONE:
                task.state = "PENDING"
                task.uncertain = True
        return tasks

    def _rows(self, query: str, **values: object) -> list[Any]:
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
                schema.check_version(database)
                yield database
        except sqlite3.Error as error:
            schema.report_damage(self.path, error)
            if time.monotonic() > deadline:
                raise HistoryError(
                    f"the search took more than {_TIMEOUT} s; choose a shorter period"
                ) from error
            raise HistoryError(f"cannot read the task history {self.path}: {error}") from error


def _patterns(term: str) -> list[str]:
    """Return the GLOB patterns of a term such as `a.b-c`, in any case. An email address must be whole."""
    letters = "".join(
        f"[{letter.lower()}{letter.upper()}]" if letter.isalpha() else letter for letter in term
    )
    if not re.fullmatch(r"[^@/]+@[^@/.]+\.[^@/]+", term):
        return [f"*{letters}*"]
    before = "*[^0-9A-Za-z_+.-]"
    return [f"{before}{letters}[^0-9A-Za-z.-]*", f"{before}{letters}.[^0-9A-Za-z]*"]


def _selection(wanted: Filter) -> tuple[str, dict[str, Any]]:
    """Return the SQL after FROM, and its parameters."""
    values = asdict(wanted) | {"now": time.time(), "text": text(wanted.text.strip())}
    values["revoked"] = json.dumps(wanted.revoked)
    conditions = [condition for name, condition in _CONDITIONS.items() if values[name]]
    if wanted.state:
        conditions.append(_VIEWS.get(wanted.state, "state = :state"))
    matches = [f"p{schema.id_word(text(wanted.parent_id))}"] if wanted.parent_id else []
    if sought := values["text"]:
        words = " ".join(f'"{word}"' for word in re.findall(r"[^\W_]+", sought)) or '""'
        is_prefix = re.fullmatch("[0-9a-f]{8}[0-9a-f-]{0,27}", sought)
        as_id = f"{schema.id_prefix(sought)}*" if is_prefix else schema.id_word(sought)
        matches.append(f"({as_id} OR ({words}))")
        # The index ignores the order of words, so it would find `ann@b.org, bo@a.org` for `ann@a.org`.
        for index, term in enumerate(re.findall(r"\w+(?:[-+.@/]\w+)+", sought)):
            patterns = {f"term{index}_{number}": pattern for number, pattern in enumerate(_patterns(term))}
            values |= patterns
            conditions.append(f"({' OR '.join(f'{_TEXT} GLOB :{name}' for name in patterns)})")
    values["match"] = " AND ".join(matches)
    source = f"{schema.MATCHING} WHERE words MATCH :match" if matches else "tasks WHERE 1"
    if not matches and wanted.state not in {"", "SUCCESS"}:
        source = "tasks INDEXED BY by_state WHERE 1"  # SQLite does not know that the other states are rare
    return " AND ".join([source, *conditions]), values
