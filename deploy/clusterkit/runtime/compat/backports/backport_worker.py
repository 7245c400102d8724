"""Backports to Celery 5.5 and 5.6 the fixes of 5.7 for acknowledgements, time limits and reconnects."""

from __future__ import annotations

import contextlib
import inspect
import socket
import threading
from typing import Any, Final

import celery.worker.consumer
import celery.worker.request
from billiard.einfo import ExceptionInfo
from billiard.exceptions import Terminated, TimeLimitExceeded, WorkerLostError
from celery import signals
from celery.concurrency import asynpool
from celery.exceptions import Reject, TaskPredicate
from celery.utils.log import get_logger
from celery.worker import state
from celery.worker.consumer.tasks import Tasks
from kombu.utils.encoding import safe_repr

from clusterkit.runtime.compat import internals

logger = get_logger(__name__)

#: Seconds allowed for closing a lost connection, as in Celery 5.7.
_CLOSE_TIMEOUT: Final = 5.0


class Request(celery.worker.request.Request):
    """A task request that backports the options ``acks_on_timeout`` and ``acks_on_failure`` of Celery 5.7."""

    @property
    def store_errors(self) -> bool:
        """Whether to store this task's failure. Unlike Celery 5.5, respect a per-call ``ignore_result``."""
        ignored = internals.ignores_result(self.task, self._context)
        return bool(not ignored or self.task.store_errors_even_if_ignored)

    def on_timeout(self, soft: bool, timeout: float) -> None:  # noqa: FBT001 - Celery's signature
        """Handle a time limit. At the hard limit, requeue the message if ``acks_on_timeout`` is False."""
        if not soft and internals.rejects_on(self.task, "timeout"):
            self.reject(requeue=True)
        super().on_timeout(soft, timeout)
        if soft or state.should_terminate:
            return
        self.acknowledge()  # Celery does so only with `acks_on_failure_or_timeout`
        try:
            raise TimeLimitExceeded(timeout)  # noqa: TRY301 - for its traceback
        except TimeLimitExceeded:
            einfo = ExceptionInfo()
        error = internals.exception_of(einfo)
        about = {"task_id": self.id, "args": self.args, "kwargs": self.kwargs}
        signals.task_failure.send(self.task, exception=error, traceback=einfo.tb, einfo=einfo, **about)
        self.send_event("task-failed", exception=repr(error), traceback="")

    def on_failure(self, exc_info: ExceptionInfo, *args: Any, **options: Any) -> Any:
        """Handle a failed task. Reject its message if ``acks_on_failure`` or ``acks_on_timeout`` is False."""
        error = internals.exception_of(exc_info)
        if isinstance(error, SystemExit | KeyboardInterrupt):  # newer billiard versions report the exit
            if self._already_cancelled or self._already_revoked:
                return state.task_ready(self)
            exc_info = internals.worker_lost(error)
        elif isinstance(error, TimeLimitExceeded):
            if internals.rejects_on(self.task, "timeout"):
                state.task_ready(self)
                return self.reject(requeue=True)
        elif isinstance(error, Reject) and not error.requeue:  # the caller would wait forever
            self.task.backend.mark_as_failure(
                self.id, error, request=self._context, store_result=self.store_errors
            )
            self.send_event("task-failed", exception=safe_repr(error), traceback=exc_info.traceback)
        elif internals.rejects_on(self.task, "failure") and not isinstance(
            error, TaskPredicate | Terminated | WorkerLostError
        ):
            self.reject(requeue=False)
        return super().on_failure(exc_info, *args, **options)


class Consumer(celery.worker.consumer.Consumer):
    """A Celery consumer that keeps its timers and prefetch count across a reconnect, and acks promptly."""

    connection: Any

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.qos_global: bool | None = None
        self._lasting_timers: set[Any] = set()
        self._connection_timers: set[Any] = set()
        self._waker = _Waker(self.hub) if self.hub else None

    def start(self) -> None:
        """Run the consumer until shutdown, and keep Celery from clearing all timers at each reconnect."""
        self.timer.clear = lambda: None
        try:
            super().start()
        finally:
            del self.timer.clear

    def connect(self) -> Any:
        """Connect to the broker, and return the connection on which the worker consumes tasks.

        Also set ``qos_global``: whether the prefetch count applies per channel instead of per consumer.
        """
        self.connection = super().connect()
        self.qos_global = next(step for step in self.steps if isinstance(step, Tasks)).qos_global(self)
        return self.connection

    def loop_args(self) -> Any:
        """Return the arguments for Celery's event loop, and record which timers exist before it starts.

        Those timers must not be cancelled when the broker connection closes.
        """
        self._lasting_timers = self._timers()
        return super().loop_args()

    def register_with_event_loop(self, hub: Any) -> None:
        """Register with the event loop. Note the timers that this adds, to cancel them on disconnect."""
        super().register_with_event_loop(hub)
        self._connection_timers = self._timers() - self._lasting_timers
        if self._waker:
            self._waker.register(hub)

    def _timers(self) -> set[Any]:
        return {scheduled.entry for scheduled in self.timer.queue} if self.hub else set()

    def call_soon(self, p: Any, *args: Any, **kwargs: Any) -> Any:
        """Schedule the callable ``p`` to run in the consumer's event loop.

        On gevent and eventlet, a call that acknowledges or rejects a message runs immediately instead. There,
        the loop could delay the call by 2 s, and would not run it at all during a warm shutdown.
        """
        if self.hub:
            return super().call_soon(p, *args, **kwargs)
        if internals.settles_message(p):
            return p(*args, **kwargs)
        call = super().call_soon(p, *args, **kwargs)
        self._pending_operations.insert(0, self._pending_operations.pop())  # Celery runs the last one first
        return call

    def on_connection_error_after_connected(self, exc: Exception) -> None:
        """Close a lost broker connection. If so configured, cancel the running, unacknowledged tasks.

        This replaces Celery's handler, which has two faults. It makes the worker exit if the pool cannot
        cancel tasks. It also lowers the prefetch count, which Celery cannot raise again on a quorum queue.
        """
        logger.warning("%s (%r)", celery.worker.consumer.consumer.CONNECTION_RETRY, exc)
        lost, self.connection = self.connection, None
        internals.set_socket_timeout(lost, _CLOSE_TIMEOUT)
        for release in (lost.collect, lost.close):
            with contextlib.suppress(Exception):
                release()
        if not self.app.conf.worker_cancel_long_running_tasks_on_connection_loss:
            return
        for request in internals.snapshot(state.active_requests):
            if request.task.acks_late and not request.acknowledged:
                internals.cancel_task(request, self.pool)

    def on_close(self) -> None:
        """Cancel the timers of a lost connection, and forget its prefetched tasks that have not started."""
        for entry in self._connection_timers:
            entry.cancel()
        for request in internals.snapshot(state.reserved_requests):
            if request not in state.active_requests:
                state.task_ready(request)
        super().on_close()
        state.reserved_requests.update(internals.snapshot(state.active_requests))

    def add_task_queue(self, queue: str, *args: Any, **options: Any) -> None:
        """Start consuming from ``queue``. Unlike Celery, keep consuming from it after a reconnect."""
        super().add_task_queue(queue, *args, **options)
        self.app.amqp.queues.select_add(self.app.amqp.queues[queue])

    def cancel_all_unacked_requests(self) -> None:
        """Call `cancel_active_requests`, which is this method's name in later versions."""
        self.cancel_active_requests()

    def cancel_active_requests(self) -> None:
        """Cancel the running tasks for a cold shutdown."""
        (getattr(super(), "cancel_active_requests", None) or super().cancel_all_unacked_requests)()


class _Waker:
    """Wakes the event loop when another thread schedules a call, which kombu before 5.7 does not do."""

    def __init__(self, hub: Any) -> None:
        self._receiver, self._sender = socket.socketpair(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        self._loop_thread = threading.get_ident()
        self._schedule, hub.call_soon = hub.call_soon, self._call_soon

    def __del__(self) -> None:
        self._receiver.close()
        self._sender.close()

    def register(self, hub: Any) -> None:
        hub.add_reader(self._receiver.fileno(), self._receiver.recv, 4_096)

    def _call_soon(self, *call: Any) -> Any:
        scheduled = self._schedule(*call)
        if threading.get_ident() != self._loop_thread:
            with contextlib.suppress(BlockingIOError):  # enough wake-ups are pending
                self._sender.send(b".")
        return scheduled


class Pool(asynpool.AsynPool):
    """A prefork pool that keeps track of its running jobs when the worker reconnects to the broker."""

    def flush(self) -> None:
        """Drop the jobs that no process has accepted.

        Celery 5.5 also forgets the running jobs, and loops forever if a job was being sent to a dead process.
        """
        running = {key: job for key, job in self._cache.items() if job.accepted()}
        for job in [job for job in self._cache.values() if not job.accepted()]:
            writer = asynpool._get_job_writer(job)
            if writer and inspect.getgeneratorstate(writer) == inspect.GEN_SUSPENDED:
                self._flush_writer(job._write_to, writer)  # the process cannot skip half a message
            job.discard()
        self._active_writers.clear()
        super().flush()
        for key, job in running.items():
            if not job.ready():
                self._cache[key] = job
                if job._write_to and job._write_to._is_alive():
                    self._busy_workers.add(job._write_to.inqW_fd)
