"""Writes events to the history's file, and keeps the file within its limits."""

from __future__ import annotations

import math
import sqlite3
import time
from collections import defaultdict
from typing import TYPE_CHECKING, Any, Final

from clusterkit.runtime.contract.node_name import logical
from clusterkit.runtime.contract.queues import DELAY_LEVELS
from clusterkit.runtime.monitor.history import schema
from clusterkit.runtime.monitor.history.tasks import STATES, Task, number, text

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable
    from pathlib import Path

    from clusterkit.runtime.monitor.history.tasks import Attempt

Event = dict[str, Any]
#: SQLite starts its write-ahead log again at 4 MB, unless a query still needs it.
_LOG_BYTES: Final = 6 * 2**20
#: Recent tasks whose row numbers stay in memory, because a lookup in the word index costs more.
_MAX_NUMBERS: Final = 50_000
_SAVE: Final = f"REPLACE INTO tasks VALUES (?{', ?' * len(schema.COLUMNS)})"  # noqa: S608 - constants
_ADD_TOTALS: Final = """
INSERT INTO totals VALUES (:step, :time, :name, :queue, :SUCCESS, :FAILURE, :RETRY,
    :waited, :waited_sum, :waited_max, :runtime, :runtime_sum, :runtime_max,
    :first_failure, :first_release, :last_failure)
ON CONFLICT (step, time, name, queue) DO UPDATE SET
    succeeded = succeeded + :SUCCESS, failed = failed + :FAILURE, retried = retried + :RETRY,
    waits = waits + :waited, wait_sum = wait_sum + :waited_sum, wait_max = max(wait_max, :waited_max),
    runs = runs + :runtime, run_sum = run_sum + :runtime_sum, run_max = max(run_max, :runtime_max),
    first_release = iif(:first_failure < first_failure, :first_release, first_release),
    first_failure = min(first_failure, :first_failure), last_failure = max(last_failure, :last_failure)
"""


class Writer:
    """The only connection that writes to the file ``path``. Methods raise `sqlite3.Error`.

    The caller commits, with ``with writer.database``. Without ``arguments``, no argument or result is stored.
    ``silent_queues`` have a node without task events, so a task that was sent there may never seem to end.
    """

    def __init__(self, path: Path, *, arguments: bool = True, silent_queues: Collection[str] = ()) -> None:
        self._silent_queues = silent_queues
        self._hidden = {} if arguments else dict.fromkeys(("args", "kwargs", "result"))
        self._numbers: dict[str, int] = {}
        self._releases: dict[str, str] = {}
        #: A node's name in the inventory -> the releases that its processes have run since its last start.
        self._node_releases: dict[str, set[str]] = defaultdict(set)
        self.database = sqlite3.connect(path)
        try:
            schema.check_version(self.database)
            # FULL flushes each commit, because the recorder then acknowledges the events.
            self.database.executescript(
                "PRAGMA auto_vacuum = INCREMENTAL; PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL;"
                f"PRAGMA journal_size_limit = {_LOG_BYTES}; PRAGMA temp_store = MEMORY;"
                f"BEGIN; {schema.TABLES} COMMIT;"
            )
        except sqlite3.Error:
            self.database.close()
            raise

    def record(self, events: Iterable[Event], announced: Iterable[Event] = ()) -> None:
        """Merge the workers' ``events``, and those that producers ``announced``.

        Producers are not trusted: only their `task-sent` counts, and only for an id that is not yet known.
        """
        now = time.time()
        batch = _Batch(self.database, self._numbers)
        for event in filter(self._is_wanted, announced):
            if event.get("type") == "task-sent" and (task_id := text(event.get("uuid"))):
                task = batch.task(task_id)
                if not task.updated:
                    _announce(task, event | self._hidden, now)
        for event in filter(self._is_wanted, events):
            kind = text(event.get("type"))
            at = number(event.get("timestamp")) or now
            if kind in STATES and (task_id := text(event.get("uuid"))):
                task = batch.task(task_id)
                attempt = task.apply(event | self._hidden if self._hidden else event, at)
                if attempt and not event.get("unsent"):  # the later steps of a failed workflow never ran
                    if release := self._releases.get(attempt["node"]):
                        attempt.setdefault("release", release)
                    batch.count(kind, at, task, attempt)
            elif kind == "worker-offline":
                self._releases.pop(text(event.get("hostname")), None)
            elif release := text(event.get("release")):
                self._note_release(text(event.get("hostname")), release, at, is_start=kind == "worker-online")
        batch.save()

    def _is_wanted(self, event: Event) -> bool:
        return event.get("type") != "task-sent" or text(event.get("queue")) not in self._silent_queues

    def _note_release(self, node: str, release: str, at: float, *, is_start: bool) -> None:
        if self._releases.get(node) == release:
            return
        self._releases[node] = release
        earlier = self._node_releases[logical(node)]
        if earlier == {release}:  # the node has restarted or reconnected
            return
        if is_start:
            earlier.clear()
        earlier.add(release)
        known = [name for (name,) in self.database.execute("SELECT name FROM releases ORDER BY rowid")]
        if release not in known or (is_start and release != known[-1]):
            # A negative time means that the release was already running. 1.0.0rc2 ignores such a row.
            self.database.execute("INSERT INTO releases VALUES (?, ?)", (at if is_start else -at, release))

    def add_gap(self, since: float, until: float, reason: str) -> None:
        """Record that events between two Unix times may be missing. Adjacent gaps become one."""
        (earlier,) = self.database.execute(
            "SELECT min(since) FROM gaps WHERE until >= ?", (since,)
        ).fetchone()
        self.database.execute(
            "REPLACE INTO gaps VALUES (?, ?, ?)", (min(earlier or since, since), until, reason)
        )


def _announce(task: Task, event: Event, now: float) -> None:
    """Apply a producer's `task-sent`, without links to other tasks, or a longer delay than the broker's."""
    task.apply(event, min(number(event.get("timestamp")) or now, now))
    task.resent = 0
    task.parent_id = task.root_id = ""
    if task.due and task.due > now + 2**DELAY_LEVELS:
        task.due = None


class _Batch:
    """The changes of one transaction, so that a task's row is read and written once for all its events."""

    def __init__(self, database: sqlite3.Connection, numbers: dict[str, int]) -> None:
        if len(numbers) > _MAX_NUMBERS:
            numbers.clear()
        self._numbers = numbers
        self._database = database
        self._tasks: dict[str, Task] = {}
        #: The row number, the task, and its indexed text before this batch.
        self._rows: list[tuple[int, Task, str]] = []
        self._last_number = database.execute("SELECT max(number) FROM tasks").fetchone()[0] or 0
        self._totals: dict[tuple[int, str, str], dict[str, Any]] = defaultdict(
            lambda: defaultdict(int, first_failure=math.inf, first_release="")
        )

    def task(self, task_id: str) -> Task:
        if task_id not in self._tasks:
            if row := schema.find(self._database, task_id, self._numbers.get(task_id)):
                task = schema.from_row(row)
                self._rows.append((row[0], task, schema.words(task)))
            else:
                task = Task(task_id)
                self._last_number += 1
                self._rows.append((self._last_number, task, ""))
            self._tasks[task_id] = task
            self._numbers[task_id] = self._rows[-1][0]
        return self._tasks[task_id]

    def count(self, kind: str, at: float, task: Task, attempt: Attempt) -> None:
        state = STATES[kind]
        if state not in {"STARTED", "SUCCESS", "FAILURE", "RETRY"}:
            return
        totals = self._totals[int(at - at % schema.MINUTE), task.name, task.queue]
        totals[state] += 1
        if state == "FAILURE":
            totals["last_failure"] = max(totals["last_failure"], at)
            if at < totals["first_failure"]:
                totals.update(first_failure=at, first_release=attempt.get("release", ""))
        measure = "waited" if state == "STARTED" else "runtime"
        if (seconds := attempt.get(measure)) is not None:
            totals[measure] += 1
            totals[f"{measure}_sum"] += seconds
            totals[f"{measure}_max"] = max(totals[f"{measure}_max"], seconds)

    def save(self) -> None:
        self._rows.sort()  # FTS5 starts a new segment whenever a row number is lower than the last
        self._database.executemany(_SAVE, [(row, *schema.to_row(task)) for row, task, _ in self._rows])
        entries: list[tuple[str | None, int, str]] = []
        for row, task, old_words in self._rows:
            words = schema.words(task)
            if words != old_words:
                if old_words:
                    entries.append(("delete", row, old_words))
                entries.append((None, row, words))
        self._database.executemany(schema.INDEX, entries)
        for (minute, name, queue), totals in self._totals.items():
            for step in (schema.MINUTE, schema.HOUR):
                totals.update(step=step, time=minute - minute % step, name=name, queue=queue)
                self._database.execute(_ADD_TOTALS, totals)
