"""Passes tasks to the worker's pool, and rejects a task's message if handling it raises unexpectedly.

This concerns exceptions outside the task's own code. In Celery 5.7, they crash the worker's main process, or
leave the message unacknowledged forever. They can also silently reduce the concurrency of a thread or
greenlet pool.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Container
from concurrent.futures import Future
from typing import Any, Final, Protocol

from billiard.einfo import ExceptionInfo
from billiard.exceptions import Terminated
from celery import bootsteps
from celery.app.trace import fast_trace_task, trace_task_ret
from celery.concurrency import solo
from celery.exceptions import BackendError
from celery.utils.log import get_logger
from celery.worker.state import active_requests, reserved_requests, task_ready
from kombu.exceptions import OperationalError
from redis.exceptions import RedisError

from clusterkit.runtime.compat.internals import snapshot, worker_lost
from clusterkit.runtime.compat.profiling import stacks
from clusterkit.runtime.compat.worker import green_pools, prefork
from clusterkit.runtime.compat.worker.consumer import intercept_jobs
from clusterkit.runtime.core.store.rejections import Recorder
from clusterkit.runtime.worker.execute import runs
from clusterkit.runtime.worker.protocols import Connected, PoolOwner, Settling
from clusterkit.runtime.worker.settle.failures import HardTimeLimit

logger = get_logger(__name__)

#: Errors of the broker, the result store or the network. The message is requeued, not dead-lettered.
INFRASTRUCTURE_ERRORS: Final = (OSError, OperationalError, RedisError, BackendError)


class _Consumer(Connected, PoolOwner, Settling, Protocol): ...


class ErrorBoundary:
    """Keeps an unexpected error in the worker's handling of one task from stopping the whole worker.

    It wraps the calls that pass tasks from Celery's ``consumer`` to the pool. If such a call raises, only
    that task's message is requeued or dead-lettered. Broker connection errors still propagate.
    """

    def __init__(self, consumer: _Consumer, rejections: Recorder) -> None:
        self._consumer, self._rejections = consumer, rejections
        #: These propagate: the consumer reconnects, and the broker redelivers its messages.
        self.connection_errors = (*consumer.connection_errors, *consumer.channel_errors)
        self._runs: weakref.WeakKeyDictionary[Any, Run] = weakref.WeakKeyDictionary()
        self._process, self.apply_unguarded = intercept_jobs(
            consumer.controller, consumer.pool, self.process, self._apply_async
        )
        if consumer.pool.is_green:
            green_pools.mark_terminated_greenlets(consumer.pool)
        if consumer.on_task_request == self._process:
            consumer.on_task_request = self.process

    def process(self, request: Any) -> None:
        """Send ``request`` to the pool. On any error but a connection error, reject its message."""
        try:
            self._process(request)
        except self.connection_errors:
            raise
        except Exception as error:  # noqa: BLE001 - must affect only this message
            if self._consumer.pool.uses_semaphore:
                for job in prefork.jobs(self._consumer.pool).values():
                    if getattr(job, "correlation_id", None) == request.id and not job.accepted():
                        job.discard()
                self._consumer.controller.semaphore.release()
            self.abandon(request, error)

    def _apply_async(self, target: Any, args: Any = None, kwargs: Any = None, **options: Any) -> Any:
        request: Any = getattr(options.get("callback"), "__self__", None)
        if not hasattr(request, "reject"):  # not a task
            return self.apply_unguarded(target, args, kwargs, **options)
        run = self._runs[request] = Run()
        for name in ("callback", "error_callback", "timeout_callback"):
            if options.get(name):
                options[name] = functools.partial(self._consumer.settle, request, options[name])
        pool = self._consumer.pool
        is_task = target in {fast_trace_task, trace_task_ret}
        if pool.uses_semaphore and is_task:
            target, args = runs.in_pool_process, (target, *args)
        elif not pool.uses_semaphore:
            if is_task:
                # A coroutine, whose request stands in for the pool, runs in the event loop's thread.
                is_shared = pool.is_green or hasattr(request, "terminate_job")
                owns = "process" if isinstance(pool, solo.TaskPool) else "" if is_shared else "thread"
                target, args = runs.measured, (owns, target, *args)
            options["callback"] = self._finisher(request, run, options)
            return run.follow(self._apply_here((target, *(args or ())), kwargs, options))
        return run.follow(self.apply_unguarded(target, args, kwargs, **options))

    def apply_lazily(
        self, request: Any, job: tuple[Any, ...], accepted: Callable[..., None], finish: Callable[[Any], bool]
    ) -> None:
        """Run ``job``, a function and its arguments, for a request that `lazy_requests` has not built.

        ``accepted`` is called at the start, and ``finish`` with the outcome. If that returns False, the
        request's own callbacks get the outcome.
        """
        run = self._runs[request] = Run()

        def callback(outcome: Any) -> None:
            try:
                if not finish(outcome):
                    settle = functools.partial(self._consumer.settle, request)
                    own = {
                        "callback": functools.partial(settle, request.on_success),
                        "timeout_callback": functools.partial(settle, request.on_timeout),
                    }
                    self._finisher(request, run, own)(outcome)
            finally:
                run.finished = True

        options = {"accept_callback": accepted, "callback": callback, "timeout": request.task.time_limit}
        run.follow(self._apply_here(job, {}, options))

    def _apply_here(self, job: tuple[Any, ...], kwargs: Any, options: dict[str, Any]) -> Any:
        """Pass ``job`` to a pool that runs it in this process."""
        pool = self._consumer.pool
        if hasattr(pool, "timeout"):  # gevent; the other pools here have no time limits
            job = (_call_with_limit, options["timeout"] or pool.timeout, *job)
            options["timeout"] = 0
        options["accept_callback"] = functools.partial(self._log_errors, options["accept_callback"])
        return self.apply_unguarded(capture_errors, job, kwargs, **options)

    def _log_errors(self, callback: Callable[..., Any], *args: Any) -> None:
        try:
            callback(*args)
        except self.connection_errors:
            raise
        except Exception:
            logger.exception("callback %r failed; the task continues", callback)

    def _finisher(self, request: Any, run: Run, callbacks: dict[str, Any]) -> Callable[..., Any]:
        succeeded, timed_out = callbacks["callback"], callbacks["timeout_callback"]
        failed = functools.partial(self._consumer.settle, request, request.on_failure)

        def finish(outcome: Any) -> None:
            try:
                if isinstance(outcome, HardTimeLimit):
                    request.stack_at_limit = stacks.of_error(outcome)
                    request.usage = outcome.usage or request.usage
                    timed_out(False, outcome.seconds)  # noqa: FBT003 - Celery's signature
                elif not green_pools.is_terminated():
                    (failed if isinstance(outcome, ExceptionInfo) else succeeded)(outcome)
                elif getattr(request, "awaits_termination", False):
                    # In another greenlet, because gevent may not have interrupted this one yet.
                    if isinstance(outcome, runs.Result):  # the task has caught the interruption
                        self._consumer.pool.spawn_n(succeeded, outcome)
                    else:
                        self._consumer.pool.spawn_n(failed, worker_lost(Terminated()))
            finally:
                run.finished = True

        return finish

    def is_in_pool(self, request: Any) -> bool:
        """Return whether the pool is running ``request`` or has queued it."""
        return request in self._runs and not self._runs[request].is_over

    def waiting(self) -> list[Any]:
        """Return the requests that wait for a free thread."""
        return [request for request, run in list(self._runs.items()) if run.is_waiting]

    def withdraw(self, only: Container[Any] | None = None) -> list[Any]:
        """Cancel and return the requests that wait for a pool thread: all of them, or those in ``only``."""
        known = list(self._runs.items())
        return [request for request, run in known if (only is None or request in only) and run.cancel()]

    def should_requeue(self, error: BaseException) -> bool:
        """Return whether to requeue a message after ``error``, rather than dead-letter it."""
        return isinstance(error, INFRASTRUCTURE_ERRORS) or self._consumer.blueprint.state != bootsteps.RUN

    def abandon(self, request: Any, error: BaseException) -> None:
        """Give up on the task ``request`` after an unexpected ``error``: log it, and reject the message.

        The message is requeued after an I/O, broker or result store error, or if the consumer is stopping.
        Otherwise the message is dead-lettered.
        """
        requeue = self.should_requeue(error)
        fate = "was already settled" if request.acknowledged else "requeued" if requeue else "dead-lettered"
        kind = type(error).__name__
        logger.critical("task %s[%s] %s: %s: %s", request.name, request.id, fate, kind, error, exc_info=error)
        try:
            if not request.acknowledged and not requeue:
                self._rejections.write(request.message, error)
            request.reject(requeue=requeue)
        except self.connection_errors:
            raise
        except Exception:  # from sending the event; the message is rejected before that
            logger.exception("cannot report the rejection of task %s[%s]", request.name, request.id)
        finally:
            task_ready(request)

    def forget(self, message: Any) -> None:
        """Remove the request of ``message`` from Celery's worker state, after the message was rejected."""
        for request in snapshot(reserved_requests) | snapshot(active_requests):
            if request.message is message:
                request.acknowledged = True
                task_ready(request)


class Run:
    """Tracks whether one task that was passed to the pool is waiting, running or finished."""

    def __init__(self) -> None:
        self.finished = False
        self._handle: Callable[[], Any] | None = None

    def follow(self, handle: Any) -> Any:
        """Remember and return ``handle``, the prefork job, greenlet or future that runs the task."""
        # The thread pool wraps its future in a temporary object. eventlet's pool returns None, which is fine:
        # its greenlets always exit through `capture_errors`.
        run = getattr(handle, "f", handle)
        if run is not None:
            self._handle = weakref.ref(run)  # the handle references the request, which owns this object
        return handle

    @property
    def is_waiting(self) -> bool:
        """Whether the task is waiting for a thread."""
        handle = self._handle() if self._handle else None
        return isinstance(handle, Future) and not handle.done() and not handle.running()

    def cancel(self) -> bool:
        """Cancel the task if it is waiting for a thread, and return whether it was cancelled."""
        handle = self._handle() if self._handle else None
        return isinstance(handle, Future) and not handle.done() and handle.cancel()

    @property
    def is_over(self) -> bool:
        """Whether the task has ended. This is also true if the pool has discarded the task."""
        if self.finished or self._handle is None:
            return self.finished
        handle = self._handle()
        is_done = getattr(handle, "ready", None) or getattr(handle, "done", None)
        return handle is None or bool(is_done and is_done())


def capture_errors(target: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Call ``target`` and return its result. If ``target`` raises, return the error instead of raising."""
    if green_pools.is_terminated():
        return None
    try:
        return target(*args, **kwargs)
    except HardTimeLimit as limit:
        return limit
    except Exception:  # noqa: BLE001
        return ExceptionInfo()


def _call_with_limit(seconds: float | None, target: Callable[..., Any], *args: Any) -> Any:
    import gevent  # noqa: PLC0415 - optional dependency

    with gevent.Timeout(seconds, seconds and HardTimeLimit(seconds)):
        return target(*args)
