"""Converts older histories. That of 1.0.0rc2 has no `user_version`, and moves into the current file.

The recorder converts a few tasks between two polls, so a large history delays no event. Each step commits its
position with its rows. The current file may have later events of the same tasks, which are merged.
"""

# ruff: noqa: S608 - statements are built from constants

from __future__ import annotations

import contextlib
import json
import logging
import sqlite3
from collections.abc import Iterable
from dataclasses import fields, replace
from pathlib import Path
from typing import Final, TypeVar

from clusterkit.runtime.contract.attempts import Attempt, State
from clusterkit.runtime.masking import masker
from clusterkit.runtime.monitor import causes
from clusterkit.runtime.monitor.history import schema
from clusterkit.runtime.monitor.history.tasks import MAX_ATTEMPTS, Doubt, Task
from clusterkit.runtime.monitor.history.writer import ADD_TOTALS

logger = logging.getLogger(__name__)

#: The old file's name, beside `schema.FILE`.
FILE: Final = "history.sqlite3"
#: The gap that 1.0.0rc3 has recorded in place of the old file's period.
_NOT_CONVERTED: Final = "the history of 1.0.0rc2 has another format, and was not converted"
_TASKS_PER_STEP: Final = 500
#: The end of an old file's period -> its lowest row number that is converted. Other releases ignore it.
_POSITION: Final = "CREATE TABLE IF NOT EXISTS converted (file PRIMARY KEY, number)"
_UNCHANGED: Final = (
    "id",
    "name",
    "queue",
    "updated",
    "sent",
    "resent",
    "due",
    "expires",
    "root_id",
    "parent_id",
)
_Record = TypeVar("_Record", Task, Attempt)


def add_causes(database: sqlite3.Connection) -> bool:
    """Give some failures of 1.0.0rc3, which has stored only the error's class, their cause. Return if any."""
    query = f"""SELECT number, name, error, traceback FROM tasks WHERE number IN (
        SELECT number FROM tasks INDEXED BY by_error
        WHERE failed AND NOT instr(error_class, '{causes.SEPARATOR}') LIMIT {10 * _TASKS_PER_STEP}
    )"""
    name_of = schema.Rows(database).text
    changes = [
        (causes.key(name_of(name), error, traceback), number)
        for number, name, error, traceback in database.execute(query).fetchall()
    ]
    with database:
        database.executemany("UPDATE tasks SET error_class = ? WHERE number = ?", changes)
    return bool(changes)


class Conversion:
    """Moves the old history in ``path`` into ``database``, newest tasks first.

    Without ``arguments``, no argument or result is kept.
    """

    def __init__(self, path: Path, database: sqlite3.Connection, *, arguments: bool) -> None:
        self.path = path
        #: Whether ``database`` has all of the file, which can then be deleted.
        self.is_complete = False
        self._database = database
        self._arguments = arguments
        self._is_possible = path.exists()

    def step(self) -> bool:
        """Convert the next tasks. Return False if there was nothing to do.

        A file that is damaged or has another format is left alone. Errors of ``database`` propagate.
        """
        if self.is_complete or not self._is_possible:
            return False
        try:
            with contextlib.closing(sqlite3.connect(f"{self.path.as_uri()}?mode=ro", uri=True)) as old:
                old.row_factory = sqlite3.Row
                if old.execute("PRAGMA user_version").fetchone()[0]:
                    self._is_possible = False
                    return False
                progress = old.execute("SELECT since, until, pruned FROM progress").fetchall()[0]
                position = self._position(progress["until"])
                query = "SELECT * FROM tasks WHERE number < ? ORDER BY number DESC LIMIT ?"
                rows = old.execute(query, (position, _TASKS_PER_STEP)).fetchall()
                tasks = [_task(row, arguments=self._arguments) for row in rows]
                # The other tables are the last step, which position 0 records.
                names = ("totals", "releases", "gaps") if position and not rows else ()
                tables = {
                    name: [tuple(row) for row in old.execute(f"SELECT * FROM {name}")] for name in names
                }
        except (sqlite3.Error, ValueError, TypeError, LookupError) as error:
            logger.warning("cannot convert the rest of the task history %s: %s", self.path, error)
            self._is_possible = False
            return False
        with self._database as database:
            database.execute("BEGIN IMMEDIATE")
            _add_tasks(database, tasks)
            if tables:
                _add_tables(database, tables, *progress)
            position = rows[-1]["number"] if rows else 0
            database.execute(_POSITION)
            database.execute("REPLACE INTO converted VALUES (?, ?)", (progress["until"], position))
        self.is_complete = not rows
        return True

    def _position(self, file: float) -> float:
        if not self._database.execute("PRAGMA table_info(converted)").fetchall():
            return float("inf")
        rows = self._database.execute("SELECT number FROM converted WHERE file = ?", (file,)).fetchall()
        return float(rows[0][0] if rows else "inf")


def _task(row: sqlite3.Row, *, arguments: bool) -> Task:
    # 1.0.0rc2 masked nothing.
    texts = ("error", "traceback", *(("args", "kwargs", "result") if arguments else ()))
    return Task(
        **{name: row[name] for name in _UNCHANGED},
        **{name: masker.masked(row[name]) for name in texts},  # type: ignore[arg-type]
        attempts=[_attempt(values) for values in json.loads(row["attempts"])],
        doubt=Doubt.GONE if row["state"] == "GONE" else Doubt.NONE,
    )


def _attempt(values: dict[str, schema.SqlValue]) -> Attempt:
    state = values["state"]
    if state == "REJECTED":
        state = State.FAILURE
    elif state == State.REQUEUED and values.get("detail", "").startswith("Deferred: "):
        state = State.DEFERRED
    changed: dict[str, schema.SqlValue] = {
        "state": State(state),
        "error": masker.masked(values.get("error", "")),
    }
    return Attempt(**values | changed)


def _add_tasks(database: sqlite3.Connection, tasks: Iterable[Task]) -> None:
    """Save ``tasks``, which come newest first, below all row numbers: a search lists tasks in that order."""
    rows, by_id = schema.Rows(database), {task.id: task for task in tasks}
    known = {schema.unpack_id(row[3]): row for row in rows.find(by_id, {})}
    lowest = min(database.execute("SELECT min(number) FROM tasks").fetchone()[0] or 0, 0)
    changes: dict[int, tuple[Task | None, Task]] = {}
    for task in by_id.values():
        if row := known.get(task.id):
            present = rows.from_row(row)
            changes[row[0]] = present, _merged(task, present)
        else:
            lowest -= 1
            changes[lowest] = None, task
    ordered = sorted(changes.items())
    database.executemany(schema.SAVE, [rows.to_row(number, task) for number, (_, task) in ordered])
    for index, text_of in schema.INDEXES.items():
        texts = ((number, text_of(old) if old else "", text_of(new)) for number, (old, new) in ordered)
        schema.reindex(database, index, texts)


def _merged(converted: Task, present: Task) -> Task:
    """Return one task for two records of it. An attempt may have begun in one, and ended in the other."""
    earlier, later = sorted((converted, present), key=lambda task: task.updated)
    attempts, rest = list(earlier.attempts), list(later.attempts)
    if rest and rest[0].received is None:
        for position, attempt in reversed(list(enumerate(attempts))):
            if attempt.node == rest[0].node and rest[0].sent in {None, attempt.sent}:
                attempts[position] = _completed(rest.pop(0), attempt)
                break
    # These describe the moment of the last event, so the earlier values no longer hold.
    outdated = replace(earlier, resent=0, revoked=0, stored="", doubt=Doubt.NONE)
    return replace(_completed(later, outdated), attempts=[*attempts, *rest][-MAX_ATTEMPTS:])


def _completed(later: _Record, earlier: _Record) -> _Record:
    unknown = (field.name for field in fields(later) if getattr(later, field.name) in (None, ""))
    return replace(later, **{name: getattr(earlier, name) for name in unknown})


def _add_tables(
    database: sqlite3.Connection,
    tables: dict[str, list[tuple[schema.SqlValue, ...]]],
    since: float,
    until: float,
    pruned: float,
) -> None:
    """Add the totals, releases and gaps, and extend the covered period by the old file's."""
    # The old totals have no CPU time, memory or histograms.
    totals = ((*row[:13], None, None, *row[13:], b"", b"") for row in tables["totals"])
    database.executemany(ADD_TOTALS, totals)
    # A negative time marks a release whose start was not recorded.
    started = [(name,) for _, name in tables["releases"]]
    database.executemany("DELETE FROM releases WHERE time < 0 AND name = ?", started)
    releases = [*tables["releases"], *database.execute("SELECT time, name FROM releases")]
    releases.sort(key=lambda row: abs(row[0]))
    database.execute("DELETE FROM releases")
    database.executemany("INSERT INTO releases VALUES (?, ?)", releases)
    database.execute("DELETE FROM gaps WHERE reason = ?", (_NOT_CONVERTED,))
    (resumed,) = database.execute("SELECT since FROM progress").fetchone()
    pause = [(until, resumed, "clusterkit was upgraded")] if until < resumed else []
    database.executemany("INSERT OR IGNORE INTO gaps VALUES (?, ?, ?)", [*tables["gaps"], *pause])
    database.execute("UPDATE progress SET since = min(since, ?), pruned = max(pruned, ?)", (since, pruned))
