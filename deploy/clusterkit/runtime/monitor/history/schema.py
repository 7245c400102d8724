"""The history's tables, and the conversion between a task and its row.

A row is small because it holds a UUID as 16 bytes, a state and a recurring text as a number, and a time as
its distance from `updated`. SQLite stores a small integer in few bytes, and 0, 1 and NULL in none.

The table `labels` has the recurring texts. It is bounded and never pruned, because finding an unused label
would read every task. A unique index of task ids would rewrite a page for each random id. The ids are words
in the full-text index instead, and the single writer keeps them unique.
"""

# ruff: noqa: S608 - statements are built from constants, and all values are parameters

from __future__ import annotations

import contextlib
import dataclasses
import json
import re
import sqlite3
import zlib
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, TypeAlias

from clusterkit.runtime.contract import formats
from clusterkit.runtime.contract.attempts import Attempt, Link, State
from clusterkit.runtime.monitor import causes
from clusterkit.runtime.monitor.history.tasks import Doubt, Task

#: The file's name in Flower's working directory.
FILE: Final = "history.db"
#: Raise it with any change to the tables, to a column's meaning, to `INDEXES`, or to the values in a row: the
#: previous release takes a row with an unknown field or state for damage, and discards the whole file.
VERSION: Final = formats.HISTORY.version
#: The suffix of an empty file that tells the recorder to replace the history.
DAMAGED: Final = ".damaged"
#: Seconds that a row of `totals` covers.
MINUTE: Final = 60
HOUR: Final = 3_600
#: Seconds for which the rows of minutes are kept.
MINUTES_KEPT: Final = 48 * HOUR
#: A state's position here is its number in a row.
STATES: Final = (State.SUCCESS, *sorted(set(State) - {State.SUCCESS}))
CODES: Final = {state: code for code, state in enumerate(STATES)}
#: Units of a distance in time per second. Since 2004, each Unix time in a float is a whole number of them.
TICKS: Final = 2**22
#: Labels are never deleted. Further texts are stored in each row, as unique `shadow` names would be.
_MAX_LABELS: Final = 10_000
#: The fields of `Attempt` that have a column. The others are rarely set, and go into the JSON of `details`.
_MEASURED: Final = "state node release sent received started ended waited runtime cpu memory".split()  # noqa: SIM905
_DETAILS: Final = [field.name for field in dataclasses.fields(Attempt) if field.name not in _MEASURED]
#: Starts an id in a word index. It is a letter to SQLite, but not to a search, so no prefix matches all ids.
_MARK: Final = "\ue000"
_NOT_ALPHANUMERIC: Final = re.compile("[^0-9A-Za-z]")
_UUID: Final = re.compile("[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}")
_encode: Final = json.JSONEncoder(separators=(",", ":"), check_circular=False).encode
#: `words` also indexes the ids. It only appends and merges, whereas an ordinary index of random ids rewrites
#: one page of the file for each task. Each query names its states, so no index is needed for the time alone.
TABLES: Final = f"""
CREATE TABLE IF NOT EXISTS tasks (
    number INTEGER PRIMARY KEY, state, updated, id, name, queue, due, expires,
    sent, resent, revoked, stored, doubt,
    -- These follow from the attempts: the end of the last failure, the error's class, a run after a crash.
    failed, error_class, rerun,
    -- The last attempt. `earlier` has a JSON list of the same values for each of the others.
    outcome, node, release, published, received, started, ended, waited, runtime, cpu, memory, details,
    earlier, parent_id, root_id, links, args, kwargs, result, error, traceback
);
CREATE INDEX IF NOT EXISTS by_state ON tasks (state, updated);
CREATE INDEX IF NOT EXISTS by_queue ON tasks (queue, state, updated);
CREATE INDEX IF NOT EXISTS by_name ON tasks (name, state, updated);
CREATE INDEX IF NOT EXISTS by_rerun ON tasks (state, updated) WHERE rerun;
CREATE INDEX IF NOT EXISTS by_error ON tasks (name, error_class, state, updated, failed, queue, node, release)
    WHERE failed;
CREATE TABLE IF NOT EXISTS labels (number INTEGER PRIMARY KEY, text UNIQUE);
CREATE VIRTUAL TABLE IF NOT EXISTS words USING fts5 (text, content='', detail=none, columnsize=0);
-- Looking up an id scans one page of each segment, so smaller pages are faster.
INSERT INTO words (words, rank) VALUES ('pgsz', 1000);
CREATE VIRTUAL TABLE IF NOT EXISTS steps USING fts5 (text, content='', detail=none, columnsize=0);
CREATE TABLE IF NOT EXISTS totals (
    step, time, name, queue, succeeded, failed, retried, waits, wait_sum, wait_max, runs, run_sum, run_max,
    cpu_sum, memory_sum, first_failure, first_release, last_failure, wait_histogram, run_histogram,
    PRIMARY KEY (step, time, name, queue)
) WITHOUT ROWID;
-- The most ready messages that the broker reported. The queue '' is the sum of all queues.
CREATE TABLE IF NOT EXISTS backlog (step, time, queue, ready, PRIMARY KEY (step, time, queue)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS releases (time, name);
CREATE TABLE IF NOT EXISTS gaps (since PRIMARY KEY, until, reason);
CREATE TABLE IF NOT EXISTS progress (since, until, pruned DEFAULT 0, digests);
INSERT OR IGNORE INTO progress (rowid, since, until) VALUES (1, strftime('%s') + 0, strftime('%s') + 0);
PRAGMA user_version = {VERSION};
"""
#: What operators have done to each task. It needs no version, because no release reads a table that it lacks.
ACTS: Final = """CREATE TABLE IF NOT EXISTS acts (
    task, action, verb, who, at, outcome, PRIMARY KEY (task, action)
) WITHOUT ROWID;"""
#: The part of a packed id that the tasks of one `submit_many` share, and the test for such an id, whose index
#: starts with zeros. The word index would take a second for each count of a job with 100,000 tasks.
PREFIX, IS_COUNTED = "substr(id, 1, 10)", "substr(id, 11, 2) = x'0000'"
#: It needs no version either, because SQLite keeps it up to date under every release.
BY_PREFIX: Final = (
    f"CREATE INDEX IF NOT EXISTS by_prefix ON tasks ({PREFIX}, state, updated) WHERE {IS_COUNTED};"
)
SAVE: Final = f"REPLACE INTO tasks VALUES (?{', ?' * 36})"
MATCHING: Final = "words CROSS JOIN tasks ON number = words.rowid"
_FIND: Final = f"SELECT tasks.* FROM {MATCHING} WHERE words MATCH ?"
_WORDS_PER_QUERY: Final = 100
_NO_ATTEMPT: Final = (None,) * 12


#: A value in a row that SQLite returns.
SqlValue: TypeAlias = Any


class VersionError(sqlite3.DatabaseError):
    """The file has an older schema."""


def check_version(database: sqlite3.Connection) -> None:
    """Raise `VersionError` or `formats.NewerFormatError` unless the file is new or has this schema."""
    version = database.execute("PRAGMA user_version").fetchall()[0][0]
    formats.HISTORY.check(version, "the task history")
    if version != VERSION and (version or database.execute("PRAGMA table_info(tasks)").fetchall()):
        raise VersionError(f"the history's file had schema version {version} instead of {VERSION}")


def report_damage(path: Path, error: sqlite3.Error) -> None:
    """Mark the file for replacement if ``error`` shows damage. A full disk or a lock raises a subclass."""
    if type(error) is sqlite3.DatabaseError or "Could not decode" in str(error):
        with contextlib.suppress(OSError):
            path.with_suffix(DAMAGED).touch()


def among(states: Iterable[State]) -> str:
    """Return the SQL condition that a task is in one of ``states``."""
    return f"state IN ({', '.join(sorted(str(CODES[state]) for state in states)) or 'NULL'})"


def label(text: str) -> str:
    """Return the SQL for what `name`, `queue`, `node` or `release` holds for the SQL expression ``text``."""
    return f"coalesce((SELECT number FROM labels WHERE text = {text}), {text})"


class Rows:
    """Converts between tasks and the rows of ``database``. Use a new one for each transaction."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database
        self._labels: dict[str, int | str] = {"": ""}
        self._texts: dict[int, str] = {}

    def find(self, ids: Iterable[str], numbers: Mapping[str, int]) -> list[Sequence[SqlValue]]:
        """Return the rows of the tasks that exist. ``numbers`` has the row numbers that are known."""
        ids = set(ids)
        query = "SELECT * FROM tasks WHERE number IN (SELECT value FROM json_each(?))"
        known = [numbers[task_id] for task_id in ids if task_id in numbers]
        rows = self._database.execute(query, (_encode(known),)).fetchall() if known else []
        others = [id_word(task_id) for task_id in ids if task_id not in numbers]
        for start in range(0, len(others), _WORDS_PER_QUERY):
            rows += self._database.execute(_FIND, (" OR ".join(others[start : start + _WORDS_PER_QUERY]),))
        return [row for row in rows if unpack_id(row[3]) in ids]

    def to_row(self, number: int, task: Task) -> tuple[object, ...]:
        """Return the parameters of `SAVE`."""
        state, updated = task.state, task.updated
        attempts = [self._attempt_values(attempt, updated) for attempt in task.attempts]
        failed = updated if state is State.FAILURE else None
        is_rerun = False
        for attempt in task.attempts:
            if attempt.state is State.FAILURE:
                failed = attempt.ended
            is_rerun = is_rerun or (attempt is not task.attempts[-1] and _has_crashed(attempt))
        # The column `error_class` has the whole cause, which starts with the class.
        cause = causes.key(task.name, task.error, task.traceback) if failed else None
        return (
            *(
                number,
                CODES[state],
                updated,
                pack_id(task.id),
                self._label(task.name),
                self._label(task.queue),
            ),
            *(task.due, task.expires, _ticks(task.sent, updated), _ticks(task.resent, updated)),
            *(task.revoked, task.stored, task.doubt.value),
            *(failed, cause, int(is_rerun)),
            *(attempts.pop() if attempts else _NO_ATTEMPT),
            _encode(attempts) if attempts else None,
            *(pack_id(task.parent_id), pack_id(task.root_id), _encode(task.links) if task.links else None),
            *(task.args, task.kwargs, task.result, task.error, task.traceback),
        )

    def from_row(self, row: Sequence[SqlValue]) -> Task:
        """Return the task in a whole row of `tasks`."""
        updated, task_id, name, queue, due, expires, sent, resent, revoked, stored, doubt = row[2:13]
        last = row[16:28]
        earlier, parent_id, root_id, links, args, kwargs, result, error, traceback = row[28:]
        try:
            attempts = [*(json.loads(earlier) if earlier else ()), *([] if last == _NO_ATTEMPT else [last])]
            return Task(
                id=unpack_id(task_id),
                name=self.text(name),
                queue=self.text(queue),
                updated=updated,
                sent=_time(sent, updated),
                resent=_time(resent, updated) or 0,
                due=due,
                expires=expires,
                args=args,
                kwargs=kwargs,
                result=result,
                error=error,
                traceback=traceback,
                root_id=unpack_id(root_id),
                parent_id=unpack_id(parent_id),
                links=tuple(Link(*link) for link in json.loads(links)) if links else (),
                attempts=[self._attempt(values, updated) for values in attempts],
                revoked=revoked,
                stored=stored,
                doubt=Doubt(doubt),
            )
        except (ValueError, TypeError, LookupError, AttributeError) as damage:  # SQLite has no checksums
            raise sqlite3.DatabaseError(f"row {row[0]} is damaged") from damage

    def text(self, value: int | str) -> str:
        """Return the text of a label."""
        if isinstance(value, str):
            return value
        if value not in self._texts:
            query = "SELECT text FROM labels WHERE number = ?"
            self._texts[value] = self._database.execute(query, (value,)).fetchall()[0][0]
        return self._texts[value]

    def _label(self, text: str) -> int | str:
        if text not in self._labels:
            value = self._database.execute(f"SELECT {label(':text')}", {"text": text}).fetchall()[0][0]
            if value == text:
                count = self._database.execute("SELECT max(number) FROM labels").fetchall()[0][0] or 0
                if count < _MAX_LABELS:
                    value = count + 1
                    self._database.execute("INSERT INTO labels VALUES (?, ?)", (value, text))
            self._labels[text] = value
        return self._labels[text]

    def _attempt_values(self, attempt: Attempt, updated: float) -> tuple[object, ...]:
        details = {name: value for name in _DETAILS if (value := getattr(attempt, name))}
        return (
            CODES[attempt.state],
            self._label(attempt.node),
            self._label(attempt.release),
            _ticks(attempt.sent, updated),
            _ticks(attempt.received, updated),
            _ticks(attempt.started, updated),
            _ticks(attempt.ended, updated),
            _microseconds(attempt.waited),
            _microseconds(attempt.runtime),
            _microseconds(attempt.cpu),
            attempt.memory,
            _encode(details) if details else None,
        )

    def _attempt(self, values: Sequence[SqlValue], updated: float) -> Attempt:
        state, node, release, sent, received, started, ended, waited, runtime, cpu, memory, details = values
        return Attempt(
            state=STATES[state],
            node=self.text(node),
            release=self.text(release),
            sent=_time(sent, updated),
            received=_time(received, updated),
            started=_time(started, updated),
            ended=_time(ended, updated),
            waited=waited and waited / 1e6,
            runtime=runtime and runtime / 1e6,
            cpu=cpu and cpu / 1e6,
            memory=memory,
            **(json.loads(details) if details else {}),
        )


def _ticks(at: float | None, updated: float) -> int | None:
    return round((at - updated) * TICKS) if at else None


def _time(ticks: int | None, updated: float) -> float | None:
    return None if ticks is None else updated + ticks / TICKS


def _microseconds(seconds: float | None) -> int | None:
    return None if seconds is None else round(seconds * 1e6)


def _has_crashed(attempt: Attempt) -> bool:
    """Return whether the task's code was running when its node or its pool process died."""
    if attempt.state is State.REQUEUED:
        return attempt.error.startswith("WorkerLostError") or attempt.detail.startswith("Pool process")
    return attempt.state is State.INTERRUPTED and bool(attempt.started)


def pack_id(task_id: str) -> bytes | str:
    """Return an id as a row has it."""
    return bytes.fromhex(task_id.replace("-", "")) if task_id and _UUID.fullmatch(task_id) else task_id


def unpack_id(value: bytes | str) -> str:
    """Reverse `pack_id`."""
    if not isinstance(value, bytes):
        return value
    digits = value.hex()
    return f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"


def id_prefix(task_id: str, role: str = "i") -> str:
    """Return the start of `id_word`, which depends only on the id's first eight characters."""
    return f"{_MARK}{role}{_NOT_ALPHANUMERIC.sub('', task_id[:8])}"


def id_word(task_id: str, role: str = "i") -> str:
    """Return the single word under which an id is indexed. ``role`` says how it relates to the task."""
    return f"{id_prefix(task_id, role)}{zlib.crc32(task_id.encode()):x}"


def words(task: Task) -> str:
    """Return the text by which a task is found."""
    parent = id_word(task.parent_id, "p") if task.parent_id else ""
    return f"{id_word(task.id)} {parent} {task.name} {task.args} {task.kwargs} {task.error}"


def steps(task: Task) -> str:
    """Return a word for each step that follows a task, and for the group of which it is a member."""
    if not task.links:
        return ""
    first = task.links[0]
    member = "" if first.position is None else id_word(first.id, f"member{first.kind}")
    return " ".join([member, *(id_word(link.id, link.kind) for link in task.links if link.position is None)])


#: A word index -> a task's text in it. Removing an entry needs the same text, so a change needs a new file.
#: Links have their own index, because they arrive after the words, which would have to be written again.
INDEXES: Final = {"words": words, "steps": steps}


def reindex(database: sqlite3.Connection, index: str, changes: Iterable[tuple[int, str, str]]) -> None:
    """Apply ``changes``, each a row number with its old and new text, to one of `INDEXES`.

    Pass them in order: FTS5 starts a new segment whenever a row number is lower than the last.
    """
    entries = [
        (command, number, text)
        for number, old, new in changes
        if old != new
        for command, text in (("delete", old), (None, new))
        if text
    ]
    database.executemany(f"INSERT INTO {index} ({index}, rowid, text) VALUES (?, ?, ?)", entries)
