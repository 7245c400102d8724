"""Keeps the history within its age and size, by deleting the oldest tasks, successes first."""

# ruff: noqa: S608 - statements are built from constants

from __future__ import annotations

import sqlite3
import time
from collections.abc import Iterable, Sequence
from typing import Final

from clusterkit.runtime.contract.attempts import State
from clusterkit.runtime.monitor.history import schema
from clusterkit.runtime.monitor.history.tasks import UNFINISHED

_TASKS_PER_STEP: Final = 500
#: Bytes of the limit that are left for the write-ahead log, and for what is added between two calls.
_HEADROOM: Final = 16 * 2**20
#: A row of totals takes about 200 bytes, so a tenth of the limit is the most that many task names can use.
_LIMIT_PER_TOTAL: Final = 2_000
#: Bytes of the limit for each old, unfinished task that is spared: 100,000 in 2 GiB. Each step counts them.
_LIMIT_PER_SPARED: Final = 20_000
#: The tasks are counted again when one in this many has been deleted, so counting costs the same at any size.
_RECOUNT: Final = 20
#: Pages that a step merges in the word index, or returns to the file system.
_PAGES_PER_STEP: Final = 300


class Pruner:
    """Deletes from ``database`` in short transactions. Limits are in bytes, and include SQLite's log."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database
        self._deletions_until_merge = 0
        self._deletions_until_count = 0
        self._has_spare_successes = False

    def fullness(self, limit: int) -> float:
        """Return the used share of the room in ``limit``. Above 1, `by_size` deletes tasks."""
        used: int = self._value("PRAGMA page_count") - self._value("PRAGMA freelist_count")
        return used / self._pages(limit)

    def by_size(self, limit: int) -> bool:
        """Delete tasks until the rest fit. Return whether any had to go."""
        pages = self._pages(limit)
        has_deleted = False
        while self.fullness(limit) > 1:
            rows = self._next_rows(limit)
            if not rows:
                break
            self._delete(rows)
            has_deleted = True
        while self._value("PRAGMA page_count") > 1.05 * pages and self._value("PRAGMA freelist_count"):
            self._database.executescript(f"PRAGMA incremental_vacuum({_PAGES_PER_STEP})")
        return has_deleted

    def by_age(self, seconds: float, limit: int) -> None:
        """Delete what is older than ``seconds``. An unfinished task ages from its due time, if it has one."""
        oldest = time.time() - seconds
        is_delayed = f"{schema.among(UNFINISHED)} AND coalesce(due, 0) >= {oldest}"
        while rows := self._oldest(State, f"updated < {oldest} AND NOT ({is_delayed})"):
            self._delete(rows)
        with self._database as database:
            for step, kept in ((schema.MINUTE, schema.MINUTES_KEPT), (schema.HOUR, seconds)):
                for table in ("totals", "backlog"):
                    database.execute(
                        f"DELETE FROM {table} WHERE step = ? AND time < ?", (step, time.time() - kept - step)
                    )
            excess = self._value("SELECT count(*) FROM totals") - limit // _LIMIT_PER_TOTAL
            if excess > 0:
                oldest_total = self._value(f"SELECT time FROM totals ORDER BY time LIMIT 1 OFFSET {excess}")
                database.execute("DELETE FROM totals WHERE time <= ?", (oldest_total,))
                database.execute("UPDATE progress SET since = max(since, ?)", (oldest_total + schema.HOUR,))
            database.execute("UPDATE progress SET since = max(since, ?)", (oldest,))
            database.execute("DELETE FROM acts WHERE at < ?", (oldest,))
            database.execute("DELETE FROM gaps WHERE until < ?", (oldest,))

    def _pages(self, limit: int) -> int:
        page_size: int = self._value("PRAGMA page_size")
        return int(0.95 * limit - _HEADROOM) // page_size

    def _next_rows(self, limit: int) -> list[Sequence[schema.SqlValue]]:
        """Return the oldest successes while most tasks are successes, so that failures cannot take all room.

        Otherwise return the oldest tasks, finished ones first. `Coverage` relies on failures going in order.
        """
        if self._deletions_until_count <= 0:
            tasks = self._value("SELECT count(*) FROM tasks")
            successes = self._value(f"SELECT count(*) FROM tasks WHERE {schema.among([State.SUCCESS])}")
            self._has_spare_successes = successes > tasks / 2
            self._deletions_until_count = tasks // _RECOUNT
        self._deletions_until_count -= _TASKS_PER_STEP
        if self._has_spare_successes and (rows := self._oldest([State.SUCCESS])):
            return rows
        rows = self._oldest(set(State) - UNFINISHED)
        if len(rows) == _TASKS_PER_STEP:
            newest = max(row[2] for row in rows)
            older = f"SELECT count(*) FROM tasks WHERE {schema.among(UNFINISHED)} AND updated < {newest}"
            if self._value(older) <= limit // _LIMIT_PER_SPARED:
                return rows
        return self._oldest(State)

    def _oldest(self, states: Iterable[State], condition: str = "1") -> list[Sequence[schema.SqlValue]]:
        """Return a step's oldest rows that are in ``states`` and meet ``condition``, by their number."""
        numbers = f"""SELECT number FROM tasks INDEXED BY by_state WHERE {schema.among(states)}
            AND {condition} ORDER BY updated LIMIT {_TASKS_PER_STEP}"""
        return self._database.execute(
            f"SELECT * FROM tasks WHERE number IN ({numbers}) ORDER BY number"
        ).fetchall()

    def _delete(self, rows: list[Sequence[schema.SqlValue]]) -> None:
        from_row = schema.Rows(self._database).from_row
        tasks = {row[0]: from_row(row) for row in rows}
        with self._database as database:
            for table in ("tasks", "waiting"):
                database.executemany(f"DELETE FROM {table} WHERE number = ?", zip(tasks))
            database.executemany("DELETE FROM acts WHERE task = ?", [(row[3],) for row in rows])
            newest = max(task.updated for task in tasks.values())
            database.execute("UPDATE progress SET pruned = max(pruned, ?)", (newest,))
            # A deletion makes the word index larger, until all its segments are merged. A negative number
            # starts that merge, and a positive one continues it.
            pages = _PAGES_PER_STEP
            self._deletions_until_merge -= len(rows)
            if self._deletions_until_merge < 0:
                self._deletions_until_merge = self._value("SELECT count(*) FROM tasks") // 4
                pages = -pages
            for index, text_of in schema.INDEXES.items():
                schema.reindex(
                    database, index, ((number, text_of(task), "") for number, task in tasks.items())
                )
                database.execute(f"INSERT INTO {index} ({index}, rank) VALUES ('merge', ?)", (pages,))

    def _value(self, query: str) -> schema.SqlValue:
        return self._database.execute(query).fetchall()[0][0]
