"""Runs a batch of tasks in a pool process. `batches` is the main process's side, and explains the design."""

from __future__ import annotations

import os
import time
from collections import deque
from typing import Any, Final, NamedTuple

from billiard.einfo import ExceptionInfo
from celery.app.trace import fast_trace_task

from clusterkit.runtime.compat.worker import prefork, task_log
from clusterkit.runtime.core.store import write_behind
from clusterkit.runtime.worker.execute import fast_path, runs
from clusterkit.runtime.worker.records import Outcome, Record, Start

#: Expected duration of a batch in seconds; after it, a process starts no further task of its batch. A process
#: idles for about a millisecond between batches, which is too much at 90 % load with 0.02.
SPAN: Final = 0.05

#: The shared memory of the running batches. Created before the pool forks.
progress: Final[list[runs.Progress]] = []


class Aggregate(NamedTuple):
    """The sum of a batch's records before the last one, if all are stored successes on the fast path."""

    totals: fast_path.Totals
    lines: str
    """The log lines that the main process must write."""
    next_start: Start
    """The start of the batch's last task."""


class Result(NamedTuple):
    """What a batch returns to the main process. Durations are in seconds."""

    duration: float
    """The time that the tasks took, without the waits for the store that write-behind would have avoided."""
    store_wait: float
    """The time that the last task waited for the store."""
    last: Record
    aggregate: Aggregate | None


def _group_of(job: Any) -> Any:
    """Return the group id of ``job``, an item of `fast_path.parse`."""
    return job and job.headers.get("group")


class _Cursor:
    """A pool process's position in its batch, which decides whether to go on. ``slot`` is as in `run`."""

    def __init__(self, slot: int | None, jobs: list[Any]) -> None:
        self.started = time.monotonic()
        self._progress = None if slot is None else progress[slot]
        self._left = deque(jobs[1:])
        self._is_reserved = False
        if self._progress:
            self._progress.begin()

    def _may_go_on(self) -> bool:
        return bool(self._left) and time.monotonic() - self.started <= SPAN and not prefork.limits.reached()

    def has_member_next(self, group: str | None) -> bool:
        """Return whether the next task is a member of the chord ``group``, and has time to start."""
        return self._may_go_on() and _group_of(self._left[0]) == group

    def reserve_member(self, group: str) -> bool:
        """Make certain that this process runs a member of the chord ``group`` next, or return False."""
        self._is_reserved = bool(self._progress and self.has_member_next(group) and self._progress.reserve())
        return self._is_reserved

    def advance(self, record: Record) -> bool:
        """Pass on the ``record`` of a task if the next task may start, and return whether it may."""
        if not (self._progress and (self._is_reserved or self._may_go_on())):
            return False
        self._left.popleft()
        goes_on = self._progress.advance(record.packed())
        if self._is_reserved:
            self._is_reserved = False
            self._progress.release()
        return goes_on


def run(
    slot: int | None,
    jobs: list[Any],
    shared: fast_path.Shared | None,
    hands_over: bool | None = None,  # noqa: FBT001 - the pool passes arguments by position
) -> Result:
    """Run a batch of tasks one after another in a pool process, until all are done or the batch is stopped.

    Args:
        slot: The index of the shared memory area (`Progress`) through which the main process gets the
            outcome of every task but the last. None if the batch has only one task.
        jobs: The tasks to run. Each is a `ParsedJob`, or an unparsed message (`fast_path.job_of`).
        shared: The settings for decoding those messages, or None if there are no such messages.
        hands_over: Whether the main process stores successes for this job. None if it never does.
    """
    pid = os.getpid()
    first_started = started = time.monotonic()
    jobs = fast_path.parse(shared, jobs) if shared else jobs
    cursor, backlog = _Cursor(slot, jobs), write_behind.backlog
    follows_member = False
    summaries: list[Any] = []
    earlier_lines: list[str] = []
    avoidable = 0.0
    for job in jobs:
        lines: list[str] = []
        buffer = write_behind.WriteBuffer(bool(hands_over), started, cursor.reserve_member)
        if follows_member and backlog and not cursor.has_member_next(_group_of(job)):
            backlog.request()  # this member will wait for the commit
        try:
            write_behind.current.set(None if hands_over is None else buffer)
            if isinstance(job, fast_path.Call):
                task_log.succeeded.held, task_log.succeeded.held_id = lines, job.headers["id"]
                outcome = fast_path.execute(job)
            else:
                if job and hands_over:  # log the success only after the result is stored
                    task_log.succeeded.held, task_log.succeeded.held_id = lines, job.id
                outcome = Outcome(job and runs.in_pool_process(fast_trace_task, *job))
        except Exception:  # noqa: BLE001 - as in billiard, the main process handles it
            outcome = Outcome(runs.Failure(ExceptionInfo()), has_raised=True)
        finally:
            task_log.succeeded.held = None
            write_behind.current.set(None)
        # The previous member of the chord must be counted before this task is settled, whatever its outcome.
        if backlog and follows_member and not buffer.write:
            backlog.wait()
        follows_member = bool(buffer.write and buffer.write.is_member)
        now = time.monotonic()
        record = Record(pid, started, now, outcome, lines, buffer.write)
        if buffer.is_eligible and not buffer.write:
            avoidable += buffer.waited
        goes_on = cursor.advance(record)
        if backlog and buffer.write:
            backlog.add()
        if not goes_on:
            break
        prefork.limits.tasks -= 1
        summaries.append(None if buffer.write else outcome.summary)
        earlier_lines += lines
        started = now
    totals = fast_path.total(summaries) if summaries and None not in summaries else None
    aggregate = Aggregate(totals, "".join(earlier_lines), Start(pid, started)) if totals else None
    return Result(now - first_started - avoidable, buffer.waited, record, aggregate)
