"""The history's tables, and the conversion between a task and its row."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import operator
import re
import sqlite3
import zlib
from typing import TYPE_CHECKING, Any, Final

from clusterkit.runtime.monitor.history.tasks import Task

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

#: The file's name in Flower's working directory.
FILE: Final = "history.sqlite3"
#: The file's `user_version`. Raise it with any change to the tables, to a column's meaning, or to `words`.
VERSION: Final = 1
#: The suffix of an empty file that tells the recorder to replace the history.
DAMAGED: Final = ".damaged"
#: Seconds that a row of `totals` covers.
MINUTE: Final = 60
HOUR: Final = 3_600
#: Seconds for which the rows of minutes are kept.
MINUTES_KEPT: Final = 48 * HOUR
_PLAIN: Final = [field.name for field in dataclasses.fields(Task)][:-2]
_plain_values: Final = operator.attrgetter(*_PLAIN)
_encode: Final = json.JSONEncoder(separators=(",", ":"), check_circular=False).encode
_NOT_ALPHANUMERIC: Final = re.compile("[^0-9A-Za-z]")
COLUMNS: Final = (*_PLAIN, "attempts")
#: `words` also indexes the ids. It only appends and merges, whereas an ordinary index of random ids rewrites
#: one page of the file for each task.
TABLES: Final = f"""
CREATE TABLE IF NOT EXISTS tasks (number INTEGER PRIMARY KEY, {", ".join(COLUMNS)});
CREATE INDEX IF NOT EXISTS by_time ON tasks (updated);
CREATE INDEX IF NOT EXISTS by_queue ON tasks (queue, updated);
CREATE INDEX IF NOT EXISTS by_name ON tasks (name, updated);
CREATE INDEX IF NOT EXISTS by_state ON tasks (state, updated);
CREATE VIRTUAL TABLE IF NOT EXISTS words USING fts5 (text, content='', detail=none, columnsize=0);
CREATE TABLE IF NOT EXISTS totals (
    step, time, name, queue, succeeded, failed, retried, waits, wait_sum, wait_max, runs, run_sum, run_max,
    first_failure, first_release, last_failure,
    PRIMARY KEY (step, time, name, queue)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS releases (time, name);
CREATE TABLE IF NOT EXISTS gaps (since PRIMARY KEY, until, reason);
CREATE TABLE IF NOT EXISTS progress (since, until, pruned DEFAULT 0, digests);
INSERT OR IGNORE INTO progress (rowid, since, until) VALUES (1, strftime('%s') + 0, strftime('%s') + 0);
PRAGMA user_version = {VERSION};
"""  # noqa: S608 - constants
#: Its first parameter is "delete" to remove an entry, and None to add one.
INDEX: Final = "INSERT INTO words (words, rowid, text) VALUES (?, ?, ?)"
MATCHING: Final = "words CROSS JOIN tasks ON number = words.rowid"
_FIND: Final = f"SELECT tasks.* FROM {MATCHING} WHERE words MATCH ? AND id = ?"  # noqa: S608 - constants


class VersionError(sqlite3.DatabaseError):
    """Another version of clusterkit has written the file."""


def check_version(database: sqlite3.Connection) -> None:
    """Raise `VersionError` unless the file is new or has this schema."""
    version = database.execute("PRAGMA user_version").fetchall()[0][0]
    columns = tuple(row[1] for row in database.execute("PRAGMA table_info(tasks)"))
    if not version and not columns:
        return
    version = version or 1  # 1.0.0rc2 set no version
    if version != VERSION:
        raise VersionError(f"the history's file had schema version {version} instead of {VERSION}")
    if columns[1:] != COLUMNS:
        raise VersionError(f"the history's file had other columns than schema version {VERSION}")


def report_damage(path: Path, error: sqlite3.Error) -> None:
    """Mark the file for replacement if ``error`` shows damage. A full disk or a lock raises a subclass."""
    if type(error) is sqlite3.DatabaseError or "Could not decode" in str(error):
        with contextlib.suppress(OSError):
            path.with_suffix(DAMAGED).touch()


def to_row(task: Task) -> tuple[Any, ...]:
    """Return the values of `COLUMNS`."""
    return (*_plain_values(task), _encode(task.attempts))


def from_row(row: Sequence[Any]) -> Task:
    """Return the task in a whole row of `tasks`."""
    task = Task(*row[1:-1])
    try:
        task.attempts = json.loads(row[-1])
    except (ValueError, TypeError) as error:  # SQLite has no checksums
        raise sqlite3.DatabaseError(f"row {row[0]} is damaged") from error
    return task


def find(database: sqlite3.Connection, task_id: str, number: int | None = None) -> Sequence[Any] | None:
    """Return the row of a task, or None. ``number`` is the row's, if the caller knows it."""
    if number:
        rows = database.execute(
            "SELECT * FROM tasks WHERE number = ? AND id = ?", (number, task_id)
        ).fetchall()
    else:
        rows = database.execute(_FIND, (id_word(task_id), task_id)).fetchall()
    return rows[0] if rows else None


def id_prefix(task_id: str) -> str:
    """Return the start of `id_word`, which depends only on the id's first eight characters."""
    return "0i" + _NOT_ALPHANUMERIC.sub("", task_id[:8])


def id_word(task_id: str) -> str:
    """Return the single word under which an id is indexed."""
    return f"{id_prefix(task_id)}{zlib.crc32(task_id.encode()):x}"


def words(task: Task) -> str:
    """Return a task's indexed text. Removing an entry needs the same text, so a change needs a new file."""
    parent = f"p{id_word(task.parent_id)}" if task.parent_id else ""
    return f"{id_word(task.id)} {parent} {task.name} {task.args} {task.kwargs} {task.error}"
