"""Whatever a task raises is its failure: one run, a result, an acknowledged message, a pool that goes on.

Celery 5.7 takes an ``Exception`` for a failure. What else a task may raise ends the process, the thread or
the greenlet that runs it, and nobody hears of it: what ends a program (``SystemExit``), what cancels
(``asyncio.CancelledError``, ``gevent.Timeout``, ``GreenletExit``), a ``BaseException`` of the app's own. A
``MemoryError`` ends the whole worker (celery #10462).

This sits around the tracer that Celery makes of each task. So it holds for all, whatever their class, and on
every pool.
"""

from __future__ import annotations

import inspect
import sys
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import TYPE_CHECKING, Any, Final

from billiard.common import terminate_handler_fired
from billiard.einfo import ExceptionInfo
from celery import current_app, states
from celery.app.task import Context, get_actual_ignore_result
from celery.app.trace import TraceInfo, trace_ok_t
from celery.exceptions import Reject, SoftTimeLimitExceeded, WorkerTerminate
from celery.signals import worker_process_init
from celery.utils.log import get_logger
from celery.worker import state
from kombu.utils.encoding import safe_repr
from redis.exceptions import RedisError

from clusterkit.runtime._config import publish_ids
from clusterkit.runtime._worker import duplicates, redelivery, revokes
from clusterkit.runtime._worker.request import exception_of
from clusterkit.runtime.errors import BadInputError

if TYPE_CHECKING:
    import logging
    from collections.abc import Callable, Iterable

logger: logging.Logger = get_logger(__name__)

#: What a tracer calls of a task, by the names that it has there: the work itself, and the app's handlers.
_WORK: Final = ("fun", "task_before_start")
_HANDLERS: Final = ("task_on_success", "task_after_return")
#: Handlers that Celery looks up at the task when it needs them.
_HANDLERS_OF_TASK: Final = ("on_failure", "on_retry")
#: What a call returns that has not run the function's body.
_LAZY: Final = frozenset({CoroutineType, GeneratorType, AsyncGeneratorType})


class TaskExitedError(RuntimeError):
    """A task raised something that is no ``Exception``; says what it was.

    Who asks for the result gets this one: ``SystemExit`` itself would end the caller's program.
    """


class TaskMemoryError(RuntimeError):
    """A task ran out of memory; for the worker's main process, which a ``MemoryError`` would end."""


class OverLimit(BaseException):
    """Ends the greenlet of a task whose hard limit of ``seconds`` has passed."""

    def __init__(self, seconds: float) -> None:
        super().__init__(seconds)
        self.seconds = seconds


#: Takes a task and its tracer, and returns what runs it instead: `tracing` has a span around each run.
around: Callable[[Any, Callable[..., Any]], Callable[..., Any]] | None = None


def contain(tasks: Iterable[Any]) -> None:
    """Have whatever ``tasks`` raise be their failure; call it each time Celery has made their tracers."""
    for task in tasks:
        if task.__trace__ is not None and not hasattr(task.__trace__, "contains"):
            task.__trace__ = _contained(task, task.__trace__)


@worker_process_init.connect  # type: ignore[untyped-decorator]
def _contain_in_process(**_: Any) -> None:
    """Do so in a process of a pool, which makes tracers of its own."""
    contain(current_app.tasks.values())


def is_ended_by_node(error: BaseException) -> bool:
    """Whether the worker node itself ends the task that runs here, which ``error`` comes from.

    Then the task has not failed: the node sees to its message.
    """
    return (
        terminate_handler_fired()  # the process was told to end
        or sys.is_finalizing()  # it ends, and with it its greenlets
        or greenlet_is_ended_by_node()
        or isinstance(error, OverLimit)
        or (isinstance(error, WorkerTerminate) and state.should_terminate is not None)  # by a signal
    )


def greenlet_is_ended_by_node() -> bool:
    """Whether this is a greenlet that the node kills."""
    greenlet = sys.modules.get("greenlet")
    return greenlet is not None and getattr(greenlet.getcurrent(), "ended_by_node", False)


def _wrap_calls(task: Any, tracer: Any) -> None:
    """Wrap the task's function and handlers where ``tracer`` calls them."""
    cells = _cells(task, tracer)
    for names, wrap in ((_WORK, _failing), (_HANDLERS, _harmless)):
        for cell in (cells[name] for name in names):
            cell.cell_contents = cell.cell_contents and wrap(cell.cell_contents)
    for name in _HANDLERS_OF_TASK:
        handler = getattr(task, name)
        if not hasattr(handler, "is_harmless"):
            setattr(task, name, _harmless(handler))


def _contained(task: Any, tracer: Any) -> Callable[..., Any]:
    _wrap_calls(task, tracer)
    if around:
        tracer = around(task, tracer)

    def trace(uuid: str, args: Any, kwargs: Any, request: Any = None) -> Any:
        try:
            if revokes.is_revoked(task.app, uuid, request or {}):
                return revokes.outcome()
            redelivery.clear_flag_if_unstarted(task.app, request or {})
            if duplicates.skip(task, uuid, request or {}):
                return trace_ok_t(None, None, None, None)  # as Celery reports a duplicate
            outcome = tracer(uuid, args, kwargs, request)
        except (RedisError, SoftTimeLimitExceeded) as error:
            # Not the task's own error, which the tracer stores. Celery would acknowledge the message.
            logger.exception("Task %s[%s] is requeued: the result store failed", task.name, uuid)
            raise Reject(repr(error), requeue=True) from error
        except BaseException as error:
            if (isinstance(error, Exception) and not isinstance(error, MemoryError)) or is_ended_by_node(
                error
            ):
                raise
            return _outcome_despite(error, task, Context(request or {}, id=uuid, args=args, kwargs=kwargs))
        if outcome.info:
            return _without_memory_error(outcome)
        duplicates.record_success(uuid, request or {})
        return outcome

    trace.contains = tracer  # type: ignore[attr-defined]
    return trace


def _cells(task: Any, tracer: Any) -> dict[str, Any]:
    """Return the variables of a ``tracer``, by name.

    There is no other way to what it calls that would not show in the task, or in its class.

    Raises:
        BadInputError: it has others: something else than Celery's tracer runs the task.
    """
    own = inspect.unwrap(tracer)  # Sentry has its own around it
    cells = dict(zip(own.__code__.co_freevars, own.__closure__ or (), strict=True))
    if not cells.keys() >= {*_WORK, *_HANDLERS}:
        raise BadInputError(
            f"task {task.name} is not run by Celery but by {own.__module__}:{own.__qualname__}:"
            " what it raises could end its worker node",
            next_step="do without what changes celery.app.trace.build_tracer",
        )
    return cells


def _failing(work: Callable[..., Any]) -> Callable[..., Any]:
    """Return ``work``, which raises nothing but an ``Exception`` unless the node ends it.

    Returning a coroutine or a generator is a ``TypeError``: with `ignore_result`, Celery reports a success.
    """

    def call(*args: Any, **kwargs: Any) -> Any:
        try:
            result = work(*args, **kwargs)
        except BaseException as error:
            if isinstance(error, Exception) or is_ended_by_node(error):
                raise
            raise TaskExitedError(f"the task raised {safe_repr(error)}") from error
        if type(result) in _LAZY:
            raise TypeError(
                f"the task returned {result!r}, which Celery does not run;"
                " call asyncio.run(...) in the task, or return a list"
            )
        return result

    return call


def _harmless(handler: Callable[..., Any]) -> Callable[..., Any]:
    """Return a task's ``handler``, whose error is told and does not change how the task ended.

    Celery 5.7 takes what ``on_failure`` raises for another failure of the task: the caller gets that one, and
    error callbacks run again.
    """

    def call(*args: Any, **kwargs: Any) -> Any:
        try:
            return handler(*args, **kwargs)
        except Reject:
            raise
        except BaseException as error:
            if is_ended_by_node(error):
                raise
            logger.exception("%r raised; the task ended as it did", handler)

    call.is_harmless = True  # type: ignore[attr-defined]
    return call


def _outcome_despite(error: BaseException, task: Any, request: Context) -> Any:
    """Return how a task ended though ``error`` came from what the app does around it: a signal's receiver."""
    logger.error("around task %s[%s]", task.name, request.id, exc_info=error)
    result = task.backend.get_task_meta(request.id, cache=False)
    stored = states.PENDING if publish_ids.supersedes(request, result) else result["status"]
    if stored == states.SUCCESS:
        return trace_ok_t(None, None, 0.0, "")
    failure = TaskExitedError(f"the app raised {safe_repr(error)} around the task")
    einfo = ExceptionInfo((type(failure), failure, error.__traceback__))
    if stored != states.FAILURE:
        ignored = get_actual_ignore_result(task, request) and not task.store_errors_even_if_ignored
        task.backend.mark_as_failure(
            request.id, failure, einfo.traceback, request=request, store_result=not ignored
        )
    return trace_ok_t(einfo, TraceInfo(states.FAILURE, failure), 0.0, None)


def _without_memory_error(outcome: Any) -> Any:
    exception = exception_of(outcome.retval)
    if not isinstance(exception, MemoryError):
        return outcome
    try:
        raise TaskMemoryError(str(exception) or "the task ran out of memory")  # noqa: TRY301 - for its traceback
    except TaskMemoryError:
        replacement = ExceptionInfo()
    replacement.traceback = outcome.retval.traceback  # where the task was, not where this is
    return outcome._replace(retval=replacement)
