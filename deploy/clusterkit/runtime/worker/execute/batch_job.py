"""Runs a batch of tasks in a pool process. `batches` is the main process's side, and explains the design."""

from __future__ import annotations

import os
import time
from collections import deque
from typing import Any, Final

from billiard.einfo import ExceptionInfo
from celery.app.trace import fast_trace_task

from clusterkit.runtime.compat.worker import prefork, task_log
from clusterkit.runtime.core.store import write_behind
from clusterkit.runtime.worker.execute import fast_path, runs

#: Expected duration of a batch in seconds; after it, a process starts no further task of its batch. A process
#: idles for about a millisecond between batches, which is too much at 90 % load with 0.02.
SPAN: Final = 0.05

#: Whether the tracer returned, and its return value or the `ExceptionInfo` of what it raised. Then the
#: summary of a success on the fast path.
Outcome = tuple[bool, Any, fast_path.Summary | None]
#: A finished task: process id, start and end on the monotonic clock, outcome, unwritten log lines, and
#: unstored result.
Record = tuple[int, float, float, Outcome, list[str], write_behind.Write | None]
#: The sum of a batch's records, if all are stored successes on the fast path: the totals, the unwritten log
#: lines, the process id, and when the last of those tasks finished.
Digest = tuple[fast_path.Totals, str, int, float]
#: Created before the pool forks.
progress: Final[list[runs.Progress]] = []


def _group_of(job: Any) -> Any:
    """Return the group id of ``job``, an item of `fast_path.parse`."""
    return job and (job.headers if isinstance(job, fast_path.Call) else job[2]).get("group")


class _Turns:
    """Decides in a pool process whether its batch goes on. ``slot`` is as in `run`."""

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
        goes_on = self._progress.advance(record)
        if self._is_reserved:
            self._is_reserved = False
            self._progress.release()
        return goes_on


def run(
    slot: int | None,
    jobs: list[tuple[Any, ...]],
    shared: fast_path.Shared | None,
    hands_over: bool | None = None,  # noqa: FBT001 - the pool passes arguments by position
) -> tuple[float, float, Record, Digest | None]:
    """Run a batch of tasks one after another in a pool process, until all are done or the batch is stopped.

    Args:
        slot: The index of the shared memory area (`Progress`) through which the main process gets the
            outcome of every task but the last. None if the batch has only one task.
        jobs: The tasks to run. Some may be AMQP messages that the main process has not decoded.
        shared: The settings for decoding those messages, or None if there are no such messages.
        hands_over: Whether the main process offers to store successes. None if it never does.

    Returns:
        The seconds that the tasks would have taken with write-behind, those that the last task waited for
        the store, the record of that task, and the sum of the records before it.
    """
    pid = os.getpid()
    first_started = started = time.monotonic()
    jobs = fast_path.parse(shared, jobs) if shared else jobs
    turns, backlog = _Turns(slot, jobs), write_behind.backlog
    follows_member = False
    outcome: Any
    summaries: list[Any] = []
    earlier_lines: list[str] = []
    avoidable = 0.0
    for job in jobs:
        lines: list[str] = []
        buffer = write_behind.WriteBuffer(bool(hands_over), started, turns.reserve_member)
        if follows_member and backlog and not turns.has_member_next(_group_of(job)):
            backlog.request()  # this member will wait for the commit
        try:
            write_behind.current.set(None if hands_over is None else buffer)
            if isinstance(job, fast_path.Call):
                task_log.succeeded.held, task_log.succeeded.held_id = lines, job.headers["id"]
                outcome = (True, *fast_path.execute(job))
            else:
                if job and hands_over:  # the line must not precede the result
                    task_log.succeeded.held, task_log.succeeded.held_id = lines, job[1]
                outcome = (True, job and runs.in_pool_process(fast_trace_task, *job), None)
        except Exception:  # noqa: BLE001 - as in billiard, the main process handles it
            outcome = (False, runs.Failure(ExceptionInfo()), None)
        finally:
            task_log.succeeded.held = None
            write_behind.current.set(None)
        # However this member has ended, it must be counted after those before it.
        if backlog and follows_member and not buffer.write:
            backlog.wait()
        follows_member = bool(buffer.write and buffer.write.is_member)
        now = time.monotonic()
        record = pid, started, now, outcome, lines, buffer.write
        if buffer.is_eligible and not buffer.write:
            avoidable += buffer.waited
        goes_on = turns.advance(record)
        if backlog and buffer.write:
            backlog.add()
        if not goes_on:
            break
        prefork.limits.tasks -= 1
        summaries.append(None if buffer.write else outcome[2])
        earlier_lines += lines
        started = now
    is_plain = summaries and None not in summaries
    digest = (fast_path.total(summaries), "".join(earlier_lines), pid, started) if is_plain else None
    return now - first_started - avoidable, buffer.waited, record, digest
