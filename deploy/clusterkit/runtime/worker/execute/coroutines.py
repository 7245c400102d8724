"""Runs `async def` tasks (docs/howto/pools.md#write-async-tasks).

Celery's tracer runs in a process or thread of the pool, as for any task. Only the coroutine runs on the
process's event loop, and the tracer waits for it. Signal receivers, task handlers and result writes may
therefore block without delaying other coroutines.

The prefork pool enforces time limits and terminates tasks with signals, which interrupt the wait. On the
other pools, `Request` and `Job` do the same without signals.
"""

from __future__ import annotations

import asyncio
import copy
import functools
import math
import os
import queue
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar, copy_context
from types import CoroutineType
from typing import TYPE_CHECKING, Any, Final

import celery.worker.request
from celery.exceptions import Reject, Retry, SoftTimeLimitExceeded, TaskPredicate
from celery.utils.log import get_logger
from kombu.utils.imports import symbol_by_name

from clusterkit.runtime.compat import registry, versions
from clusterkit.runtime.compat.app import apps
from clusterkit.runtime.compat.internals import exception_of
from clusterkit.runtime.compat.worker import async_tasks
from clusterkit.runtime.core.asyncio import django_threads, event_loop
from clusterkit.runtime.worker.execute import custom_call

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from billiard.einfo import ExceptionInfo
    from celery import Celery
    from celery.worker import WorkController

    from clusterkit.runtime.compat.profiling.stacks import Line

logger = get_logger(__name__)

#: Seconds that a coroutine gets to clean up after it was cancelled. One that was revoked is then cancelled
#: again, and keeps its slot until it ends.
GRACE: Final = 5.0
#: Seconds of a blocked loop after which a hard time limit terminates the process.
HUNG_AFTER: Final = 40.0
_HARD_LIMIT: Final = "hard time limit exceeded"
_TERMINATED: Final = "terminated"

#: The run that the current context belongs to.
_current: Final[ContextVar[_Run]] = ContextVar("clusterkit_run")
#: The attribute ``job`` is the latest `Job` of this pool thread.
_thread: Final = threading.local()


def attach(app: Celery, worker: WorkController) -> None:
    """Prepare the async tasks of ``app`` for the pool of ``worker``. Call this before the pool starts."""
    pool = worker.pool_cls
    for task in prepare(app, is_green=pool.is_green):
        if not (pool.uses_semaphore or pool.is_green):
            limits = {"default_limits": (worker.time_limit, worker.soft_time_limit)}
            own = symbol_by_name(task.Request)
            task.Request = type(own.__name__, (apps.with_own(own, Request),), limits)


def prepare(app: Celery, *, is_green: bool = False) -> list[Any]:
    """Wrap the async tasks of ``app`` so that a worker awaits them, and return those tasks.

    ``is_green`` means a gevent or eventlet pool, on which running an async task raises ``TypeError``.
    """
    tasks = [task for task in list(app.tasks.values()) if _prepare(task, is_green=is_green)]
    if tasks:
        async_tasks.mark_map_calls(app)
        vars(app).setdefault("clusterkit_db_permits", threading.Semaphore(django_threads.limit_of(app)))
    return tasks


def _prepare(task: Any, *, is_green: bool) -> bool:
    if hasattr(task, "clusterkit_awaits"):
        return True
    if versions.DEGRADED or not async_tasks.is_async(task, decorated=True):
        return False
    if not async_tasks.is_replaceable(task):  # a release with such a task is refused
        return False
    registry.apply(registry.Role.ASYNC_TASKS)
    async_tasks.share_requests(task)
    declared = task.run
    async_tasks.replace_function(task, _awaiting(task, async_tasks.function_of(task), is_green=is_green))
    task.run, task.retry = _reporting_stops(task.run), _deferring(task, task.retry)
    custom_call.adapt(task, declared)
    task.clusterkit_awaits = True
    return True


class _Stop(BaseException):
    """Raised when an async task is terminated or reaches its hard time limit.

    It is a ``BaseException``, so that ``autoretry_for`` does not retry the task.
    """


class StoppedError(Reject):
    """Tells Celery's tracer to store no outcome for a task that was terminated or hit its hard limit."""


def _reporting_stops(run: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(run)
    def call(*args: Any, **kwargs: Any) -> Any:
        try:
            return run(*args, **kwargs)
        except _Stop as stop:
            raise StoppedError(str(stop), requeue=True) from None

    return call


def _awaiting(task: Any, function: Callable[..., Any], *, is_green: bool) -> Callable[..., Any]:
    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        result = function(*args, **kwargs)
        if type(result) is not CoroutineType or _is_awaited_by_caller(task):
            return result
        if is_green:
            result.close()
            raise TypeError(
                f"{task.name} is an async task, which the gevent and eventlet pools cannot run;"
                " send it to a queue of a node with `pool: asyncio`"
            )
        custom_call.note_awaited(task)
        return _Run(task, task.request).complete(result)

    return call


def _is_awaited_by_caller(task: Any) -> bool:
    """Return whether the app's own code is calling ``task``, and so expects the coroutine."""
    if custom_call.is_in_own_loop(task):
        return True
    if (threading.get_ident(), task.name) in async_tasks.called_by_celery.get():
        return False
    request, outer = task.request, _current.get(None)
    is_recursive = outer is not None and outer.request.id == request.id
    return bool(request.called_directly or is_recursive)


def _deferring(task: Any, retry: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap ``task.retry`` so that a coroutine and its children only request a retry.

    The pool's thread publishes one retry for the whole attempt, which also keeps the event loop unblocked.
    """

    @functools.wraps(retry)
    def call(*args: Any, **options: Any) -> Any:
        request, run = task.request, _current.get(None)
        if request.is_eager or not (run and run.request is request):
            return retry(*args, **options)
        eager = copy.copy(request)  # other threads use the request too
        eager.is_eager = True  # Celery then prepares the message, but does not publish it
        task.request_stack.push(eager)
        try:
            return run.defer(retry(*args, **options))
        except Retry as error:
            run.defer(error)
            raise
        finally:
            task.request_stack.pop()

    return call


def _leaves(error: BaseException) -> list[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        return [leaf for exception in error.exceptions for leaf in _leaves(exception)]
    return [error]


def _deciding_error(task: Any, error: BaseException) -> BaseException:
    """Return the error that Celery must see. Celery does not look into the exception group of a TaskGroup."""
    leaves = _leaves(error)
    if all(isinstance(leaf, TaskPredicate) for leaf in leaves):  # Retry, Ignore or Reject
        return leaves[0]
    for option in ("dont_autoretry_for", "autoretry_for"):
        for exception in (*leaves, error):
            if isinstance(exception, tuple(getattr(task, option, ()))):
                return exception
    return error


def _publish(retry: Retry) -> None:
    try:
        retry.sig.apply_async()  # type: ignore[attr-defined, unused-ignore]
    except Exception as error:
        raise Reject(error, requeue=False) from error  # as in `Task.retry`


class Job:
    """Holds a running async task's time limits in seconds, and lets another thread terminate the task."""

    def __init__(self, task_id: str, hard: float | None = None, soft: float | None = None) -> None:
        now = time.monotonic()
        self.id, self.hard, self.soft = task_id, hard, soft
        self.hard_at, self.soft_at = now + (hard or math.inf), now + (soft or math.inf)
        #: Why the task must stop, if it must.
        self.stop = ""
        #: Whether the end of the run reports the task as revoked, and so must wait for the coroutine.
        self.is_revoked = False
        #: Where the coroutine was at its hard time limit.
        self.stack: list[Line] = []
        self.wakeups: queue.SimpleQueue[None] = queue.SimpleQueue()

    def terminate(self) -> None:
        """Ask the pool thread that runs this async task to cancel the task's coroutine. Does not block."""
        self.stop = _TERMINATED
        self.wakeups.put(None)


class _Run:
    """One execution of an async task."""

    def __init__(self, task: Any, request: Any) -> None:
        self.request, self._task, self._name = request, task, f"{task.name}[{request.id}]"
        job = getattr(_thread, "job", None)
        self._job: Job = job if job and job.id == request.id and not request.is_eager else Job(request.id)
        self._retries: list[Retry] = []
        self._orm_thread = self._new_orm_thread() if django_threads.is_in_use() else None

    def _new_orm_thread(self) -> django_threads.TaskThread:
        # Waiting for a connection could deadlock a run inside another, or stall the worker's main loop.
        is_exempt = _current.get(None) or threading.current_thread() is threading.main_thread()
        permits = threading.Semaphore() if is_exempt else self._task.app.clusterkit_db_permits
        return django_threads.TaskThread(self._name, permits)

    def defer(self, retry: Retry) -> Retry:
        """Request ``retry``. A request after the end of the attempt has no effect."""
        if retry.is_eager:  # type: ignore[attr-defined, unused-ignore]
            retry.is_eager = False  # type: ignore[attr-defined, unused-ignore]
            self._retries.append(retry)
        return retry

    def _enter(self) -> None:
        _current.set(self)
        async_tasks.called_by_celery.set(())
        async_tasks.inherit(self._task)
        if self._orm_thread:
            self._orm_thread.activate()

    def complete(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Run ``coroutine`` and return its result or raise its error. Publish any retry that it requests."""
        try:
            return self._complete(coroutine)
        finally:
            if self._orm_thread:
                self._orm_thread.end()

    def _complete(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        # As with `apply()` in an async task: the loop cannot wait for itself. A loop of the app's can wait.
        outer = _current.get(None)
        if event_loop.is_in_coroutine() and (outer or event_loop.get().is_current_thread):
            context = copy_context()
            context.run(self._enter)
            with ThreadPoolExecutor(1) as other:
                ended = other.submit(context.run, asyncio.run, coroutine)
            if (failure := ended.exception()) is not None:
                raise self._settle(failure, self._retries.copy())
            return ended.result()
        if self._job.stop:
            coroutine.close()
            raise _Stop(self._job.stop)
        waiter = event_loop.Waiter(coroutine, self._name, self._job.wakeups)
        waiter.context.run(self._enter)
        soft_limit = self._wait(waiter)
        retries = self._retries.copy()  # children may still be running
        if (failure := waiter.exception()) is None:
            if retries:
                _publish(retries[0])
            return waiter.result()
        if soft_limit and isinstance(failure, asyncio.CancelledError):
            soft_limit.__cause__, failure = failure, soft_limit
        raise self._settle(failure, retries)

    def _settle(self, failure: BaseException, retries: list[Retry]) -> BaseException:
        """Publish one of the requested ``retries``, if any. Return the error that ends the attempt."""
        error = _deciding_error(self._task, failure)
        if retries:
            retry = next((retry for retry in retries if retry is error), retries[0])
            _publish(retry)
            if not isinstance(error, TaskPredicate):  # a task that runs again has not failed
                error = retry
        others = [
            leaf for leaf in _leaves(failure) if leaf is not error and not isinstance(leaf, TaskPredicate)
        ]
        if others and error is not failure:
            logger.warning("Task %s ends with %r, and had other errors", self._name, error, exc_info=failure)
        return error

    def _wait(self, waiter: event_loop.Waiter) -> SoftTimeLimitExceeded | None:
        """Start the coroutine and wait until it finishes.

        Return a ``SoftTimeLimitExceeded`` if the soft time limit expired, or else None.
        """
        job = self._job
        try:
            try:
                waiter.start()
                self._wait_until(waiter, min(job.soft_at, job.hard_at))
                if not waiter.is_done:
                    logger.warning("Soft time limit (%ss) exceeded for %s", job.soft, self._name)
                    raise SoftTimeLimitExceeded(job.soft)  # noqa: TRY301 - prefork raises it from a signal
            except SoftTimeLimitExceeded as error:
                waiter.cancel("soft time limit exceeded")
                self._wait_until(waiter, job.hard_at)
                return error
        except BaseException as error:  # also the SystemExit of a pool process that is terminated
            waiter.cancel(job.stop or _TERMINATED)
            self._wait_for_cleanup(waiter, is_hard_limit=isinstance(error, _Stop) and job.stop == _HARD_LIMIT)
            raise
        return None

    def _wait_until(self, waiter: event_loop.Waiter, deadline: float) -> None:
        job = self._job
        while not (job.stop or waiter.is_done) and (left := deadline - time.monotonic()) > 0:
            waiter.wait(min(left, threading.TIMEOUT_MAX) if left < math.inf else None)
        if not (job.stop or waiter.is_done) and deadline == job.hard_at:
            job.stop, job.stack = _HARD_LIMIT, waiter.stack()
        if job.stop:
            raise _Stop(job.stop)

    def _wait_for_cleanup(self, waiter: event_loop.Waiter, *, is_hard_limit: bool) -> None:
        loop, deadline = event_loop.get(), time.monotonic() + GRACE
        is_overdue = False
        while not waiter.wait(min(GRACE, 1.0)):
            if is_hard_limit and loop.blocked_for > HUNG_AFTER:
                # Otherwise every later task would time out too, until it is dead-lettered.
                logger.critical("Task %s cannot be cancelled: the event loop hangs; exiting", self._name)
                os._exit(os.EX_SOFTWARE)
            if time.monotonic() > deadline and not (is_hard_limit and loop.blocked_for):
                if not is_overdue:
                    logger.warning("Task %s is still running %g s after it was cancelled", self._name, GRACE)
                if not self._job.is_revoked:
                    return
                waiter.cancel(_TERMINATED)
                is_overdue, deadline = True, time.monotonic() + GRACE


class Request(celery.worker.request.Request):
    """The request of an async task on the asyncio, threads or solo pool. It can cancel the coroutine."""

    #: The node's hard and soft time limit.
    default_limits: tuple[float | None, float | None] = (None, None)
    _job: Job | None = None

    def on_accepted(self, pid: int, time_accepted: float) -> None:
        """Start the time limits. The pool calls this in the thread that is about to run the task."""
        of_task = self.task.time_limit, self.task.soft_time_limit
        hard, soft = (
            call or task or node
            for call, task, node in zip(self.time_limits, of_task, self.default_limits, strict=True)
        )
        self._job = _thread.job = Job(self.id, hard, soft)
        super().on_accepted(pid, time_accepted)

    def terminate(self, pool: Any, *args: Any, **options: Any) -> None:
        """Cancel the coroutine, now or when it starts, and report the task as revoked when it has ended."""
        del pool
        if self._job:
            self._job.is_revoked = True
        super().terminate(self, *args, **options)

    def cancel(self, pool: Any, *args: Any, **options: Any) -> None:
        """Cancel the task's coroutine. This is called when the broker will redeliver the task's message."""
        del pool
        if self._job:
            self._job.is_revoked = False
        super().cancel(self, *args, **options)

    def terminate_job(self, _pid: int, _signal: int | None = None) -> None:
        """Cancel the task's coroutine. Celery calls this method in place of the pool's ``terminate_job``."""
        if self._job:
            self._job.terminate()

    def on_failure(self, exc_info: ExceptionInfo, *args: Any, **options: Any) -> Any:
        """Report a task's failure, unless the task was stopped and that has already been reported."""
        is_stopped = isinstance(exception_of(exc_info), StoppedError)
        if not (self._job and is_stopped) or getattr(self, "awaits_termination", False):
            return super().on_failure(exc_info, *args, **options)
        if self._job.stop == _HARD_LIMIT:
            self.stack_at_limit = self._job.stack
            self.on_timeout(False, self._job.hard)  # noqa: FBT003 - Celery's signature
        return None
