"""An error that one message causes ends that message, not the worker, and leaves nothing behind.

Celery 5.7 lets such an error through in three places. In the main process it ends the worker, then the next
one that gets the message. In a callback of a pool's process it is logged, and the message stays
unacknowledged for ever. In a thread or a greenlet nobody hears of it: the same, and a slot is gone.
``validation`` refuses the messages known to do that; this is for those that are not.
"""

from __future__ import annotations

import weakref
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any, Final

from billiard.einfo import ExceptionInfo
from celery import bootsteps
from celery.app.trace import fast_trace_task
from celery.exceptions import BackendError
from celery.utils.log import get_logger
from celery.worker.state import active_requests, reserved_requests, task_ready
from kombu.exceptions import OperationalError
from redis.exceptions import RedisError

from clusterkit.runtime._config.counters import counters
from clusterkit.runtime._worker import gc_tuning, revokes
from clusterkit.runtime._worker.failures import OverLimit, greenlet_is_ended_by_node, is_ended_by_node
from clusterkit.runtime._worker.request import held

if TYPE_CHECKING:
    import logging
    from collections.abc import Callable, Container

    from clusterkit.runtime._store.rejections import Notes

logger: logging.Logger = get_logger(__name__)

#: Errors of what the cluster consists of, not of a message: it goes back to its queue.
NOT_ITS_FAULT: Final = (OSError, OperationalError, RedisError, BackendError)


class Guard:
    """Stands between a worker's ``consumer`` and its pool.

    ``notes`` keeps why a message went to the dead letters.
    """

    def __init__(self, consumer: Any, notes: Notes) -> None:
        self._consumer = consumer
        self._notes = notes
        #: Errors of the connection: with it goes what it delivered, which comes again.
        self.connection_trouble = (*consumer.connection_errors, *consumer.channel_errors)
        self._runs: weakref.WeakKeyDictionary[Any, Run] = weakref.WeakKeyDictionary()
        pool, controller = consumer.pool, consumer.controller
        self._apply_async = pool.apply_async
        self._process_task = controller._process_task  # noqa: SLF001 - there is no other way between them
        # Strategies and batches ask for these when they are made, which is later.
        pool.apply_async = self.apply_async
        if pool.is_green:
            self._terminate_job = pool.terminate_job
            pool.terminate_job = self.terminate_job
        controller._process_task = self.process  # noqa: SLF001
        if consumer.on_task_request == self._process_task:
            consumer.on_task_request = self.process

    def process(self, request: Any) -> None:
        """Give ``request`` to the pool."""
        try:
            self._process_task(request)
        except self.connection_trouble:
            raise
        except Exception as error:  # noqa: BLE001 - whatever it is, it concerns this message
            self._take_back(request)
            self.settle(request, error)

    def _take_back(self, request: Any) -> None:
        """Have the pool forget what it got only half of, and free the slot that was taken for it."""
        if not self._consumer.pool.uses_semaphore:
            return
        for job in tuple(self._consumer.pool._pool._cache.values()):  # noqa: SLF001 - billiard's
            if getattr(job, "correlation_id", None) == request.id and not job.accepted():
                job.discard()
        self._consumer.controller.semaphore.release()

    def apply_async(self, target: Any, args: Any = None, kwargs: Any = None, **options: Any) -> Any:
        """Have the pool call ``target``, and see to what the task's end or its lack of one leaves."""
        request: Any = getattr(options.get("callback"), "__self__", None)
        if not hasattr(request, "reject"):  # a batch, which sees to each of its tasks
            return self._apply_async(target, args, kwargs, **options)
        run = self._runs[request] = Run()
        for name in ("callback", "error_callback", "timeout_callback"):
            if options.get(name):
                options[name] = self.kept(request, options[name])
        pool = self._consumer.pool
        if not pool.uses_semaphore:
            if target is fast_trace_task:  # which need not decode again what this process has decoded
                args = (*args[:3], request._payload, None, None)  # noqa: SLF001
            if hasattr(pool, "timeout"):  # gevent's; the others of these know no limits
                target, args = limited, (options["timeout"] or pool.timeout, target, *(args or ()))
                options["timeout"] = 0
            options["accept_callback"] = self.logged(options["accept_callback"])
            options["callback"] = self._ended(request, run, options)
            target, args = contained, (target, *(args or ()))
        return run.follow(self._apply_async(target, args, kwargs, **options))

    def runs(self, request: Any) -> bool:
        """Whether the pool has ``request``: it runs it, or will."""
        return request in self._runs and not self._runs[request].over

    def waiting(self) -> list[Any]:
        """Return the requests that wait for a free thread."""
        return [request for request, run in list(self._runs.items()) if run.waits]

    def withdraw(self, only: Container[Any] | None = None) -> list[Any]:
        """Return the requests that wait for a free thread, all or ``only`` some; none of them will run."""
        runs = [
            (request, run) for request, run in list(self._runs.items()) if only is None or request in only
        ]
        return [request for request, run in runs if run.cancel()]

    def kept(self, request: Any, callback: Callable[..., Any]) -> Callable[..., Any]:
        """Return ``callback``, after whose error ``request`` is settled all the same."""

        def call(*args: Any, **options: Any) -> Any:
            try:
                if args and revokes.is_outcome(args[0]):
                    return revokes.settle(request)
                # A tracer returns whether the task failed, its result, and the seconds: None when it did
                # not run, because it had succeeded before.
                if args and isinstance(args[0], tuple) and not args[0][0] and args[0][2] is not None:
                    counters.succeeded(request.type, args[0][2])
                return callback(*args, **options)
            except self.connection_trouble:
                raise
            except BaseException as error:  # a receiver of a signal may raise whatever it likes
                if not isinstance(error, Exception) and is_ended_by_node(error):
                    raise
                return self.settle(request, error)

        return call

    def logged(self, callback: Callable[..., Any]) -> Callable[..., Any]:
        """Return ``callback``, whose error is told and keeps no task from going on."""

        def call(*args: Any, **options: Any) -> Any:
            try:
                return callback(*args, **options)
            except self.connection_trouble:
                raise
            except Exception:
                logger.exception("%r; the task goes on", callback)

        return call

    def _ended(self, request: Any, run: Run, callbacks: dict[str, Any]) -> Callable[..., Any]:
        """Return what a thread or a greenlet calls at a task's end, also when it raised what no task may."""
        succeeded, timed_out = callbacks["callback"], callbacks["timeout_callback"]
        failed = self.kept(request, request.on_failure)

        def end(outcome: Any) -> None:
            try:
                if isinstance(outcome, OverLimit):
                    timed_out(False, outcome.seconds)  # noqa: FBT003 - Celery's signature
                elif not greenlet_is_ended_by_node():
                    (failed if isinstance(outcome, ExceptionInfo) else succeeded)(outcome)
            finally:
                run.ended = True
                gc_tuning.growth.check()

        return end

    def terminate_job(self, pid: int, signal: int | None = None) -> None:
        """End a greenlet; whoever asked for it sees to the task's message.

        In Celery 5.7 such a task reports success. When its connection was lost, and its message came again,
        the worker took it for done and acknowledged it without running the task: it was lost.
        """
        greenlet = self._consumer.pool._pool_map.get(pid)  # noqa: SLF001
        if greenlet is not None:
            greenlet.ended_by_node = True
        if not greenlet_is_ended_by_node():  # else it is this one, which was revoked before it began
            self._terminate_job(pid, signal)

    def goes_back(self, error: BaseException) -> bool:
        """Whether a message that met ``error`` comes again: it is not its fault, or the worker stops."""
        return isinstance(error, NOT_ITS_FAULT) or self._consumer.blueprint.state != bootsteps.RUN

    def settle(self, request: Any, error: BaseException) -> None:
        """Give ``request`` up because of ``error``: to the dead letters, or back to its queue."""
        again = self.goes_back(error)
        where = "back to its queue" if again else "to the dead letters"
        logger.critical(
            "task %s[%s] %s: %s: %s",
            request.name,
            request.id,
            "had been settled" if request.acknowledged else where,
            type(error).__name__,
            error,
            exc_info=error,
        )
        try:
            if not request.acknowledged and not again:
                self._notes.write(request.message, error)
            request.reject(requeue=again)
        except self.connection_trouble:
            raise
        except Exception:  # an event of it that cannot be sent; the message is settled before
            logger.exception("the end of task %s[%s]", request.name, request.id)
        finally:
            task_ready(request)

    def forget(self, message: Any) -> None:
        """Forget the requests of a ``message`` that was rejected before it was given to the pool."""
        for request in held(reserved_requests) | held(active_requests):
            if request.message is message:
                request.acknowledged = True
                task_ready(request)

    def cover_pool(self) -> None:
        """Mend a pool of processes, which has just joined the main process's loop.

        An error in what its processes report must not end that loop. And Celery 5.7 begins to wait for a hard
        limit when the soft one has passed, so that one below it had no effect.
        """
        pool: Any = getattr(self._consumer.pool, "_pool", None)
        if hasattr(pool, "on_timeout_set"):
            pool.on_timeout_set = _lower_limit_first(pool.on_timeout_set)
        handler = getattr(pool, "_result_handler", None)
        handlers: dict[Any, Any] = getattr(handler, "state_handlers", {})
        for state, handle in handlers.items():
            if not isinstance(handle, _Covered):
                handlers[state] = _Covered(handle, self.connection_trouble)


class Run:
    """One task in the hands of a pool."""

    def __init__(self) -> None:
        self.ended = False
        self._handle: Callable[[], Any] | None = None

    def follow(self, handle: Any) -> Any:
        """Go by ``handle`` as well, which the pool returned: a job of processes, a greenlet, a future."""
        # For a thread Celery returns an object that nobody keeps, around the future. Eventlet's pool returns
        # nothing, and needs not: whatever ends one of its greenlets passes by `contained`.
        run = getattr(handle, "f", handle)
        if run is not None:
            self._handle = weakref.ref(run)  # it holds the request, which this belongs to
        return handle

    @property
    def waits(self) -> bool:
        """Whether it waits for a thread."""
        handle = self._handle() if self._handle else None
        return isinstance(handle, Future) and not handle.done() and not handle.running()

    def cancel(self) -> bool:
        """Keep it from beginning if it waits for a thread, and say whether it did."""
        handle = self._handle() if self._handle else None
        return isinstance(handle, Future) and not handle.done() and handle.cancel()

    @property
    def over(self) -> bool:
        """Whether it came to an end, in whatever way."""
        if self.ended or self._handle is None:
            return self.ended
        handle = self._handle()
        is_over = getattr(handle, "ready", None) or getattr(handle, "done", None)
        return handle is None or bool(is_over and is_over())


class _Covered:
    """What handles one kind of report of a pool's process."""

    def __init__(self, handle: Callable[..., Any], propagated: tuple[type[BaseException], ...]) -> None:
        self._handle = handle
        # Celery's own handler takes a KeyError for a report of an unknown kind.
        self._propagated: tuple[type[BaseException], ...] = (KeyError, *propagated)

    def __call__(self, *args: Any) -> Any:
        try:
            return self._handle(*args)
        except self._propagated:
            raise
        except Exception:
            logger.exception("a report of a pool process could not be handled: %r", args[:2])


def _lower_limit_first(set_limits: Callable[..., None]) -> Callable[..., None]:
    def set_lower(job: Any, soft: float | None, hard: float | None) -> None:
        set_limits(job, None if soft and hard and hard <= soft else soft, hard)

    return set_lower


def contained(target: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Call ``target`` in a thread or a greenlet; return what it raises, as a process reports it."""
    if greenlet_is_ended_by_node():
        return None
    try:
        return target(*args, **kwargs)
    except OverLimit as over:
        return over
    except Exception:  # noqa: BLE001
        return ExceptionInfo()


def limited(seconds: float | None, target: Callable[..., Any], *args: Any) -> Any:
    """Call ``target`` in a greenlet of gevent, for ``seconds`` at most; None: for as long as it takes.

    Celery's own way takes a ``gevent.Timeout`` that the task raises for its limit.

    Raises:
        OverLimit: they have passed.
    """
    import gevent  # noqa: PLC0415 - not every worker has it

    with gevent.Timeout(seconds, seconds and OverLimit(seconds)):
        return target(*args)
