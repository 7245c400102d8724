"""Writes events to the history's file, and keeps the file within its limits."""

from __future__ import annotations

import contextlib
import math
import sqlite3
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from clusterkit.runtime.contract.attempts import Attempt, State
from clusterkit.runtime.contract.node_name import logical
from clusterkit.runtime.monitor.history import events as parsing
from clusterkit.runtime.monitor.history import histogram, schema, tallies, waiting
from clusterkit.runtime.monitor.history.events import Acted, Delivery, NodeEvent, Sent
from clusterkit.runtime.monitor.history.tasks import UNFINISHED, Task

#: An event before `events.parse`.
Event = dict[str, Any]
#: SQLite starts its write-ahead log again at 4 MB, unless a query still needs it.
_LOG_BYTES: Final = 6 * 2**20
#: Recent tasks whose row numbers stay in memory, because a lookup in the word index costs more.
_MAX_NUMBERS: Final = 50_000
ADD_TOTALS: Final = f"""
INSERT INTO totals VALUES (?{", ?" * 19}) ON CONFLICT (step, time, name, queue) DO UPDATE SET
    succeeded = succeeded + excluded.succeeded, failed = failed + excluded.failed,
    retried = retried + excluded.retried,
    waits = waits + excluded.waits, wait_sum = wait_sum + excluded.wait_sum,
    wait_max = max(wait_max, excluded.wait_max),
    runs = runs + excluded.runs, run_sum = run_sum + excluded.run_sum,
    run_max = max(run_max, excluded.run_max),
    cpu_sum = coalesce(cpu_sum + excluded.cpu_sum, cpu_sum, excluded.cpu_sum),
    memory_sum = coalesce(memory_sum + excluded.memory_sum, memory_sum, excluded.memory_sum),
    first_release = iif(excluded.first_failure < first_failure, excluded.first_release, first_release),
    first_failure = min(first_failure, excluded.first_failure),
    last_failure = max(last_failure, excluded.last_failure),
    wait_histogram = add_histograms(wait_histogram, excluded.wait_histogram),
    run_histogram = add_histograms(run_histogram, excluded.run_histogram)
"""  # noqa: S608 - constants
_COUNTED: Final = frozenset({State.SUCCESS, State.FAILURE, State.RETRY})


class Writer:
    """The only connection that writes to the file ``path``. Methods raise `sqlite3.Error`.

    The caller commits, with ``with writer.database``. Without ``arguments``, no argument or result is stored.
    ``silent_queues`` have a node without task events, so a task that was sent there may never seem to end.
    """

    def __init__(self, path: Path, *, arguments: bool = True, silent_queues: Collection[str] = ()) -> None:
        self._silent_queues = silent_queues
        self._arguments = arguments
        self._numbers: dict[str, int] = {}
        self._releases: dict[str, str] = {}
        #: A node's name in the inventory -> the releases that its processes have run since its last start.
        self._node_releases: dict[str, set[str]] = defaultdict(set)
        self.database = sqlite3.connect(path)
        self.database.create_function("add_histograms", 2, histogram.add)
        try:
            schema.check_version(self.database)
            # FULL flushes each commit, because the recorder then acknowledges the events.
            self.database.executescript(
                "PRAGMA auto_vacuum = INCREMENTAL; PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL;"
                f"PRAGMA journal_size_limit = {_LOG_BYTES}; PRAGMA temp_store = MEMORY;"
                f"BEGIN; {schema.TABLES} {schema.ACTS} {schema.BY_PREFIX} {waiting.TABLE} {tallies.TABLE}"
                " COMMIT;"
            )
        except Exception:
            self.database.close()
            raise

    @contextlib.contextmanager
    def revising(self, ids: Iterable[str]) -> Iterator[list[Task]]:
        """Yield those of the tasks that the history has, and commit the block's changes to them."""
        with self.database:
            self.database.execute("BEGIN IMMEDIATE")
            batch = _Batch(self.database, self._numbers, ids)
            yield list(batch.tasks.values())
            batch.save()

    def record(self, events: Iterable[Event], announced: Iterable[Event] = ()) -> None:
        """Merge the workers' ``events``, and those that producers ``announced``.

        Producers are not trusted: only their `task-sent` counts, as far as `Task.announce` allows.
        """
        now = time.time()
        reported = [parsing.parse(fields, now, arguments=self._arguments) for fields in events]
        claimed = [parsing.parse(fields, now, arguments=self._arguments) for fields in announced]
        ids = [event.task_id for event in reported + claimed if isinstance(event, (Delivery, Sent))]
        ids += [task_id for event in reported if isinstance(event, Acted) for task_id in event.task_ids]
        batch = _Batch(self.database, self._numbers, ids)
        for event in reported:
            if isinstance(event, Delivery):
                task = batch.task(event.task_id)
                if attempt := task.apply(event):
                    attempt.release = attempt.release or self._releases.get(attempt.node, "")
                    batch.heard[task.id] |= attempt.state not in waiting.UNSTARTED
                    if not event.is_unsent:
                        batch.count(event.at, task, attempt)
            elif isinstance(event, Acted):
                batch.note_act(event)
            elif isinstance(event, NodeEvent):
                self._note_release(event)
            elif event and event.call.queue not in self._silent_queues:
                batch.task(event.task_id).announce(event)
        for event in claimed:
            if isinstance(event, Sent) and event.call.queue not in self._silent_queues:
                batch.task(event.task_id).announce(event, is_trusted=False)
        batch.save()

    def _note_release(self, event: NodeEvent) -> None:
        node, release, at, is_start = event.node, event.release, event.at, event.kind == "worker-online"
        if event.kind == "worker-offline":
            self._releases.pop(node, None)
            return
        if not release or self._releases.get(node) == release:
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
            # A negative time means that the release was already running.
            self.database.execute("INSERT INTO releases VALUES (?, ?)", (at if is_start else -at, release))

    def add_backlog(self, at: float, ready: Mapping[str, int]) -> None:
        """Record the number of ``ready`` messages by queue at a Unix time."""
        self.database.executemany(
            "INSERT INTO backlog VALUES (?, ?, ?, ?)"
            " ON CONFLICT (step, time, queue) DO UPDATE SET ready = max(ready, excluded.ready)",
            [
                (step, int(at) // step * step, *item)
                for step in (schema.MINUTE, schema.HOUR)
                for item in ready.items()
            ],
        )

    def add_gap(self, since: float, until: float, reason: str) -> None:
        """Record that events between two Unix times may be missing. Adjacent gaps become one."""
        (earlier,) = self.database.execute(
            "SELECT min(since) FROM gaps WHERE until >= ?", (since,)
        ).fetchone()
        self.database.execute(
            "REPLACE INTO gaps VALUES (?, ?, ?)", (min(earlier or since, since), until, reason)
        )


@dataclass
class _Totals:
    """What a batch adds to a row of `totals`."""

    outcomes: dict[State, int] = field(default_factory=lambda: dict.fromkeys(_COUNTED, 0))
    waits: list[float] = field(default_factory=list)
    runs: list[float] = field(default_factory=list)
    cpu: float | None = None
    memory: float | None = None
    failures: list[tuple[float, str]] = field(default_factory=list)
    """The time and the release of each."""

    def values(self) -> tuple[object, ...]:
        return (
            *(self.outcomes[state] for state in (State.SUCCESS, State.FAILURE, State.RETRY)),
            *(len(self.waits), sum(self.waits), max(self.waits, default=0)),
            *(len(self.runs), sum(self.runs), max(self.runs, default=0)),
            *(self.cpu, self.memory),
            *min(self.failures, default=(math.inf, "")),
            max(self.failures, default=(0, ""))[0],
            *(histogram.of(self.waits), histogram.of(self.runs)),
        )


class _Batch:
    """The changes of one transaction to the tasks ``ids``, so that each row is read and written once."""

    def __init__(self, database: sqlite3.Connection, numbers: dict[str, int], ids: Iterable[str]) -> None:
        if len(numbers) > _MAX_NUMBERS:
            numbers.clear()
        self._numbers = numbers
        self._database = database
        self._rows = schema.Rows(database)
        self._last_number = database.execute("SELECT max(number) FROM tasks").fetchone()[0] or 0
        self._totals: dict[tuple[int, str, str], _Totals] = defaultdict(_Totals)
        self.tasks: dict[str, Task] = {}
        #: The ids of the tasks with a new event -> whether an attempt has started or ended.
        self.heard: dict[str, bool] = {}
        #: The row number, the task, and its texts in `schema.INDEXES` before this batch.
        self._changes: list[tuple[int, Task, tuple[str, str]]] = []
        for row in self._rows.find(ids, numbers):
            task = self._rows.from_row(row)
            self._add(row[0], task, (schema.words(task), schema.steps(task)))

    def task(self, task_id: str) -> Task:
        """Return the task with this id, which may be new, to apply an event to it."""
        self.heard.setdefault(task_id, False)
        if task_id not in self.tasks:
            self._last_number += 1
            self._add(self._last_number, Task(task_id), ("", ""))
        return self.tasks[task_id]

    def _add(self, number: int, task: Task, texts: tuple[str, str]) -> None:
        if task.id not in self.tasks:  # two ids can have the same word, so a row can be found twice
            self.tasks[task.id], self._numbers[task.id] = task, number
            self._changes.append((number, task, texts))

    def note_act(self, event: Acted) -> None:
        """Record an action, also for the tasks that the history does not have yet."""
        rows = [(schema.pack_id(task_id), *event.act) for task_id in event.task_ids]
        self._database.executemany("REPLACE INTO acts VALUES (?, ?, ?, ?, ?, ?)", rows)
        for task in filter(None, map(self.tasks.get, event.task_ids)):
            task.note_act(event.act)

    def count(self, at: float, task: Task, attempt: Attempt) -> None:
        """Add an attempt that has just started or ended to the totals."""
        state = attempt.state
        if state is not State.STARTED and state not in _COUNTED:
            return
        totals = self._totals[int(at - at % schema.MINUTE), task.name, task.queue]
        if state is State.STARTED:
            if attempt.waited is not None:
                totals.waits.append(attempt.waited)
            return
        totals.outcomes[state] += 1
        if state is State.FAILURE:
            totals.failures.append((at, attempt.release))
        if attempt.runtime is not None:
            totals.runs.append(attempt.runtime)
        if attempt.cpu is not None:
            totals.cpu = (totals.cpu or 0) + attempt.cpu
        if attempt.memory is not None:
            totals.memory = (totals.memory or 0.0) + attempt.memory  # an integer could overflow

    def save(self) -> None:
        """Write the tasks and the totals."""
        tasks = sorted(self._changes)
        self._database.executemany(
            schema.SAVE, [self._rows.to_row(number, task) for number, task, _ in tasks]
        )
        # Most new tasks have already finished, and never had a row there.
        listed = [(number, task) for number, task, texts in tasks if texts[0] or task.reported in UNFINISHED]
        waiting.save(self._database, listed, self.heard)
        for position, (index, text_of) in enumerate(schema.INDEXES.items()):
            changes = ((number, texts[position], text_of(task)) for number, task, texts in tasks)
            schema.reindex(self._database, index, changes)
        for (minute, name, queue), totals in self._totals.items():
            values = totals.values()
            for step in (schema.MINUTE, schema.HOUR):
                self._database.execute(ADD_TOTALS, (step, minute - minute % step, name, queue, *values))
