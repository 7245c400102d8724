"""Runs a task's tracer in the pool, measures it, and prepares its result for the worker's main process."""

from __future__ import annotations

import copy
import functools
import mmap
import pickle
import resource
import sys
import time
from collections.abc import Callable
from multiprocessing import get_context
from typing import Any, Final, Literal

from billiard.einfo import ExceptionInfo
from billiard.exceptions import WorkerLostError
from celery import current_app
from celery.exceptions import Ignore, Reject, Retry
from celery.utils.imports import symbol_by_name
from kombu.utils.encoding import safe_repr

from clusterkit.runtime.compat.internals import exception_of
from clusterkit.runtime.worker.execute import log_lines
from clusterkit.runtime.worker.settle.ending import Usage
from clusterkit.runtime.worker.settle.failures import HardTimeLimit

#: Bytes per unit of `ru_maxrss`.
_RSS_UNIT: Final = 1 if sys.platform == "darwin" else 1_024
#: Bytes for the outcomes of one batch. A success takes 0.1 to 5 KB; a batch ends early when they run out.
JOURNAL_SIZE: Final = 256 * 1024
#: Seconds that the main process waits for a reservation to end. Its process may have died.
_LONGEST_RESERVATION: Final = 1.0


class Result(tuple[Any, ...]):  # noqa: SLOT001 - a tuple cannot have a slot
    """Celery's ``(failed, result text or einfo, seconds)`` of a run, and its `Usage`."""

    usage: Usage = Usage()

    @property
    def runtime(self) -> float | None:
        """The task's run time in seconds if it has succeeded. None if it has failed, or was skipped."""
        failed, _, seconds = self
        return None if failed else seconds

    def __reduce__(self) -> tuple[Any, ...]:
        return unpacked, packed(self)


def packed(result: Result) -> tuple[Any, ...]:
    """Return the arguments of `unpacked` for ``result``. They are faster to pickle."""
    return tuple(result), *result.usage


def unpacked(values: tuple[Any, ...], *usage: Any) -> Result:
    """Return Celery's ``values`` with the fields of a `Usage`."""
    result = Result(values)
    result.usage = Usage(*usage)
    return result


def measured(owns: Literal["process", "thread", ""], trace: Callable[..., Any], *job: Any) -> Result:
    """Call Celery's ``trace`` function for a task that ``owns`` its process, its thread or neither."""
    lines, started = log_lines.begin(), time.monotonic()
    cpu = memory = None
    try:
        if owns == "process":
            before = resource.getrusage(resource.RUSAGE_SELF)
            values = trace(*job)
            after = resource.getrusage(resource.RUSAGE_SELF)
            cpu = max(after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime, 0)
            memory = (after.ru_maxrss - before.ru_maxrss) * _RSS_UNIT
        else:
            cpu_before = time.thread_time()
            values = trace(*job)
            cpu = time.thread_time() - cpu_before if owns else None
    except HardTimeLimit as limit:
        limit.usage = Usage(time.monotonic() - started, log=log_lines.text(lines))
        raise
    finally:
        log_lines.current.set(None)
    return unpacked(
        values, time.monotonic() - started, cpu, memory, log_lines.text(lines) if values[0] else ""
    )


def in_pool_process(trace: Callable[..., Any], name: str, *job: Any) -> Any:
    """Run the task ``name`` in a prefork process. Return an object that is unpickled as its `Result`."""
    result = measured("process", trace, name, *job)
    failed, info, seconds = result
    if not failed:
        return result
    # Omit the frames, unless they can reach the app: in its request class, or a signal after these errors.
    if not isinstance(exception_of(info), Reject | WorkerLostError) and has_plain_request(
        current_app.tasks[name]
    ):
        info = copy.copy(info)  # a receiver may have kept it
        info.tb = None
    return unpacked((failed, Failure(info), seconds), *result.usage)


@functools.cache
def has_plain_request(task: Any) -> bool:
    """Return whether no code of the app handles the messages of ``task`` in the main process."""
    parts = (*symbol_by_name(task.Request).__mro__, symbol_by_name(task.Strategy))
    return all(part.__module__.partition(".")[0] in {"builtins", "celery", "clusterkit"} for part in parts)


class Progress:
    """Shared memory through which the main process follows, and can stop, a pool process's batch of tasks.

    After each task, the pool process records the outcome, then must take a token from a semaphore to start
    the next task. The main process stops the batch by taking all remaining tokens.
    """

    def __init__(self) -> None:
        self._tokens = get_context("fork").Semaphore(0)
        self._unreserved = get_context("fork").Semaphore(0)
        self._journal = mmap.mmap(-1, JOURNAL_SIZE)
        self._issued = self._collected = 0

    def open(self, tasks: int) -> None:
        """Allow the pool process to run a new batch of ``tasks`` tasks. Called in the main process."""
        self._take_tokens()
        self._issued, self._collected = tasks - 1, 0
        self._journal.seek(0)
        for _ in range(self._issued):
            self._tokens.release()
        if not self._unreserved.get_value():
            self._unreserved.release()

    def begin(self) -> None:
        """Start to record a new batch. Called in the pool process."""
        self._journal.seek(0)

    def reserve(self) -> bool:
        """Make certain that the next `advance` succeeds, or return False. It needs `release` afterwards."""
        if self._journal.tell() > JOURNAL_SIZE // 2 or not self._unreserved.acquire(block=False):
            return False
        if not (has_token := bool(self._tokens.get_value())):
            self.release()
        return has_token

    def release(self) -> None:
        """End a reservation, so that the main process can stop the batch again."""
        self._unreserved.release()

    def advance(self, record: tuple[Any, ...]) -> bool:
        """Write a finished task's outcome to shared memory. Return whether the batch's next task may start.

        The pool process calls this after a task.
        """
        try:
            self._journal.write(pickle.dumps(record))
        except ValueError:  # the journal is full, so this outcome becomes the job's result
            return False
        return self._tokens.acquire(block=False)

    def collect(self) -> int:
        """Return how many more tasks have finished since the last call. The batch goes on."""
        before, self._collected = self._collected, self._issued - self._tokens.get_value()
        return self._collected - before

    def stop(self) -> int:
        """Keep the batch from starting more tasks. Return how many have finished since the last `collect`."""
        self._unreserved.acquire(timeout=_LONGEST_RESERVATION)
        self._issued -= self._take_tokens()
        return self.collect()

    def records(self, count: int) -> list[Any]:
        """Read the next ``count`` outcomes from shared memory. Pass the value of `collect` or `stop`."""
        return [pickle.load(self._journal) for _ in range(count)]  # noqa: S301 - from our own pool process

    def _take_tokens(self) -> int:
        taken = 0
        while self._tokens.acquire(block=False):
            taken += 1
        return taken


class Failure:
    """Wraps an ``ExceptionInfo`` so that it can always be pickled and sent to the main process.

    If the exception cannot be pickled or unpickled, the main process receives a substitute exception that
    causes the same acknowledgement or rejection.
    """

    def __init__(self, info: ExceptionInfo) -> None:
        self._info = info

    def __reduce__(self) -> tuple[Any, ...]:
        error = exception_of(self._info)
        stand_in: Exception = RuntimeError(safe_repr(error))
        if isinstance(error, Reject):
            stand_in = Reject(safe_repr(error.reason), error.requeue)  # type: ignore[attr-defined, unused-ignore]
        elif isinstance(error, Retry | Ignore):
            stand_in = (Retry if isinstance(error, Retry) else Ignore)(safe_repr(error))
        try:
            pickled = pickle.dumps(self._info)
        except Exception:  # noqa: BLE001 - an exception's `__reduce__` may raise anything
            pickled = b""
        return _load_failure, (pickled, stand_in, self._info.traceback)


def _load_failure(pickled: bytes, stand_in: Exception, traceback: str) -> Any:
    try:
        return pickle.loads(pickled)  # noqa: S301 - from our own pool process
    except Exception as error:  # noqa: BLE001 - an exception's constructor may raise anything
        info = ExceptionInfo((type(stand_in), stand_in, error.__traceback__))
        info.traceback = traceback
        return info
