"""Helpers that turn any exception into a task failure, with a stored result and an acknowledged message.

Celery 5.7 handles only ``Exception``. ``SystemExit``, ``asyncio.CancelledError``, ``gevent.Timeout`` and any
other ``BaseException`` silently kill the task's process, thread or greenlet. A ``MemoryError`` stops the
whole worker (celery #10462). `wrappers` applies these helpers to every task on every pool.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any, Final

from billiard.einfo import ExceptionInfo
from celery import states
from celery.app.task import Context
from celery.app.trace import TraceInfo, trace_ok_t
from celery.backends.base import BaseKeyValueStoreBackend
from celery.exceptions import Reject, Retry, WorkerTerminate
from celery.utils.log import get_logger
from celery.worker import state
from kombu.utils.encoding import safe_repr

from clusterkit.runtime.compat.app.call_path import is_library
from clusterkit.runtime.compat.internals import exception_of, ignores_result, is_process_terminating
from clusterkit.runtime.compat.results import publish_ids
from clusterkit.runtime.compat.worker import green_pools
from clusterkit.runtime.contract import size_limits
from clusterkit.runtime.core.publish import retries
from clusterkit.runtime.core.store.backend import Backend

logger = get_logger(__name__)

#: The text of the ``Retry`` that `Task.retry` raises, without sending anything, if it has no request.
_WITHOUT_REQUEST: Final = "Task can be retried"


class TaskExitedError(RuntimeError):
    """The result of a task that raised a ``BaseException`` such as ``SystemExit``.

    The original exception is not stored, because ``result.get()`` would re-raise it and exit the caller. This
    error also reports exceptions raised outside the task's body, for example in a signal receiver.
    """


class TaskMemoryError(RuntimeError):
    """Reported in place of a task's ``MemoryError``, which would make the worker's main process exit."""


class RetryNotSentError(RuntimeError):
    """The result of a task that raised ``Retry``, although no message for its next attempt was sent."""


class HardTimeLimit(BaseException):
    """Raised in the greenlet of a task that has exceeded its hard time limit of ``seconds``."""

    def __init__(self, seconds: float) -> None:
        super().__init__(seconds)
        self.seconds = seconds
        #: The `ending.Usage` of the run, if it was measured.
        self.usage: Any = None


def is_termination(error: BaseException) -> bool:
    """Return whether ``error`` means that the worker is terminating the task, which is not a failure."""
    return (
        is_process_terminating()
        or sys.is_finalizing()  # interpreter exit kills all greenlets
        or green_pools.is_terminated()
        or isinstance(error, HardTimeLimit)
        or (isinstance(error, WorkerTerminate) and state.should_terminate is not None)  # cold shutdown
    )


def log_errors(handler: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a task's ``handler`` to log exceptions instead of raising them.

    Celery 5.7 treats an error in ``on_failure`` as a second failure, and calls the errbacks again.
    """

    def call(*args: Any, **kwargs: Any) -> Any:
        try:
            return handler(*args, **kwargs)
        except Reject:
            raise
        except BaseException as error:
            if is_termination(error):
                raise
            logger.exception("task handler %r raised an error; the task's outcome is unchanged", handler)

    return call


def check_retry(task: Any, retry: Retry) -> None:
    """Raise `RetryNotSentError` if the running ``task`` has raised ``retry`` without a confirmed message."""
    run, given = retries.current.get(), vars(retry)
    if run.has_retry:
        return
    # Only `Task.retry` gives the exception a signature, which it has passed to `apply_async`.
    senders = [task.retry, task.apply_async, task.app.send_task] if given.get("sig") else [task.retry]
    if given.get("message") == _WITHOUT_REQUEST:
        cause = (
            "retry() was called where the task has no request: in a thread or greenlet that the task started,"
            " or in a task that it called as a function. Call self.retry() in the task's own function"
        )
    elif given.get("is_eager"):
        cause = "it came from a task that was run with apply(). Catch it, or pass throw=False to apply()"
    elif run.has_copy:
        return
    elif not all(map(is_library, senders)):
        # The app's method may send the message later, as an outbox does, so the workflow must not fail.
        logger.warning(
            "Task %s[%s] has left its retry to the app's code, which has yet to send it", run.name, run.id
        )
        return
    else:
        cause = "raising Retry sends nothing. Use `raise self.retry()`"
    raise RetryNotSentError(f"the task raised Retry, but its next attempt was never sent: {cause}") from retry


def check_storable(task: Any, result: Any) -> None:
    """Raise the `EncodeError` that storing ``result`` would, before Celery sends the task's next steps."""
    backend = task.backend
    # The second is django-celery-results. Other backends, such as SQLAlchemy's, may not use `encode`.
    encodes = isinstance(backend, BaseKeyValueStoreBackend) or hasattr(backend, "encode_content")
    if encodes and not ignores_result(task, task.request):
        encoded = backend.encode(backend.prepare_value(result))
        if isinstance(backend, Backend):
            size_limits.check_result(encoded)


def outcome_after(error: BaseException, task: Any, request: Context) -> Any:
    """Handle an ``error`` raised outside a task's function, for example in a signal receiver.

    Log the error and mark the task as failed, unless its success is already stored. Return the `trace_ok_t`
    tuple that reports the success or failure to Celery's worker.
    """
    logger.error("error outside the body of task %s[%s]", task.name, request.id, exc_info=error)
    result = task.backend.get_task_meta(request.id, cache=False)
    stored = states.PENDING if publish_ids.supersedes(request, result) else result["status"]
    if stored == states.SUCCESS:
        return trace_ok_t(None, None, 0.0, "")
    failure = TaskExitedError(f"the app raised {safe_repr(error)} outside the task's body")
    einfo = ExceptionInfo((type(failure), failure, error.__traceback__))
    if stored != states.FAILURE:
        ignored = ignores_result(task, request) and not task.store_errors_even_if_ignored
        task.backend.mark_as_failure(
            request.id, failure, einfo.traceback, request=request, store_result=not ignored
        )
    elif request.chord and isinstance(task.backend, Backend):  # the error may have come before the count
        task.backend.on_chord_part_return(request, states.FAILURE, failure)
    return trace_ok_t(einfo, TraceInfo(states.FAILURE, failure), 0.0, None)


def without_memory_error(outcome: Any) -> Any:
    """Return a failed task's ``outcome``, with `TaskMemoryError` in place of a ``MemoryError``."""
    exception = exception_of(outcome.retval)
    if not isinstance(exception, MemoryError):
        return outcome
    try:
        raise TaskMemoryError(str(exception) or "the task ran out of memory")  # noqa: TRY301 - for its traceback
    except TaskMemoryError:
        replacement = ExceptionInfo()
    replacement.traceback = outcome.retval.traceback
    return outcome._replace(retval=replacement)
