"""Runs a task's tracer in the pool, measures it, and prepares its result for the worker's main process."""

from __future__ import annotations

import copy
import functools
import pickle
import resource
import sys
import time
from typing import TYPE_CHECKING, Any, Final, Literal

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

if TYPE_CHECKING:
    from collections.abc import Callable

#: Bytes per unit of `ru_maxrss`.
_RSS_UNIT: Final = 1 if sys.platform == "darwin" else 1_024


class Result(tuple[Any, ...]):  # noqa: SLOT001 - a tuple cannot have a slot
    """Celery's ``(failed, result text or einfo, seconds)`` of a run, and its `Usage`."""

    usage: Usage = Usage()

    def __reduce__(self) -> tuple[Any, ...]:
        return _result, (tuple(self), *self.usage)


def _result(values: tuple[Any, ...], *usage: Any) -> Result:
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
    return _result(
        values, time.monotonic() - started, cpu, memory, log_lines.text(lines) if values[0] else ""
    )


def in_pool_process(trace: Callable[..., Any], name: str, *job: Any) -> Any:
    """Run the task ``name`` in a prefork process. Return an object that is unpickled as its `Result`."""
    result = measured("process", trace, name, *job)
    if not result[0]:
        return result
    info = result[1]
    # In the main process, the frames reach only the app's request class, or a signal after these errors.
    if not isinstance(exception_of(info), Reject | WorkerLostError) and _has_plain_request(
        current_app.tasks[name]
    ):
        info = copy.copy(info)  # a receiver may have kept it
        info.tb = None
    return _result((result[0], Failure(info), result[2]), *result.usage)


@functools.cache
def _has_plain_request(task: Any) -> bool:
    parts = (*symbol_by_name(task.Request).__mro__, symbol_by_name(task.Strategy))
    return all(part.__module__.partition(".")[0] in {"builtins", "celery", "clusterkit"} for part in parts)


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
