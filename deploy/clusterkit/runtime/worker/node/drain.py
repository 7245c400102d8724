"""Handles a warm shutdown: requeues unstarted tasks, and prevents a second run of the tasks in progress.

A stopping Celery 5.7 worker holds its prefetched messages until its last task finishes. If the connection is
lost meanwhile, the worker does not notice, and the broker redelivers the tasks in progress to another worker.
With the ``threads`` pool, the worker also stops its heartbeats and is disconnected after a minute.
"""

from __future__ import annotations

import contextlib
import functools
import os
import signal
import threading
import time
from collections.abc import Iterator
from typing import Any, Final, Protocol

from amqp.exceptions import RecoverableConnectionError
from celery import signals
from celery.utils.log import get_logger
from celery.worker import state
from celery.worker.state import active_requests, reserved_requests

from clusterkit.runtime.compat.internals import cancel_task, snapshot
from clusterkit.runtime.compat.worker import prefork
from clusterkit.runtime.compat.worker.consumer import delegate_timers, run_timers, slot_waiters
from clusterkit.runtime.util.watchdog import STOP_VARIABLE
from clusterkit.runtime.worker.settle import republish
from clusterkit.runtime.worker.settle.requeue import Backlog

logger = get_logger(__name__)

#: Seconds between checks of the connection, and for which each check waits for data.
INTERVAL: Final = 1.0
_READ_TIMEOUT: Final = 0.01
#: Seconds before the end of the stop timeout at which running tasks return to their queues.
_MARGIN: Final = 3.0
#: When each signal to stop arrived. The worker's loop may take seconds to notice one.
_signalled: list[float] = []
signals.worker_shutting_down.connect(lambda **_: _signalled.append(time.monotonic()), weak=False)


class _Consumer(Backlog, Protocol):
    batches: Any
    keys: Any
    pauses: Any
    reporter: Any

    def withdraw(self) -> list[Any]: ...

    def flush_events(self) -> None: ...


class Drain:
    """Requeues unstarted tasks at a warm shutdown, and watches the connection until running tasks finish."""

    def __init__(self, consumer: _Consumer) -> None:
        self._consumer = consumer
        self._stopped = threading.Event()
        self._connection: Any = None
        self._timer: Any = None
        self._timer_thread: threading.Thread | None = None

    def start(self) -> None:
        """Requeue the tasks that have not started, and monitor the connection while the others run."""
        consumer = self._consumer
        if consumer.connection and consumer.task_consumer:  # the latter is None if a bootstep has failed
            self._requeue_and_monitor()
        if consumer.hub and not delegate_timers(consumer.pool):
            self._start_timers()

    def _start_timers(self) -> None:
        if not self._timer_thread:
            self._timer_thread = threading.Thread(target=self._fire_timers, name="drain", daemon=True)
            self._timer_thread.start()

    def _requeue_and_monitor(self) -> None:
        consumer = self._consumer
        # py-amqp's connection: kombu's would silently reconnect and appear healthy.
        self._connection = consumer.task_consumer.channel.connection
        waiting = sorted(set(self._withdraw_unstarted()), key=lambda request: request.message.delivery_tag)
        consumer.requeue_log.record(waiting)
        for request in waiting:
            request.message.reject_log_error(logger, consumer.connection_errors, requeue=True)
            request.acknowledged = True
            request.send_event("task-rejected", requeue=True)
        logger.info("stopping: %d messages requeued, %d tasks running", len(waiting), len(active_requests))
        self._timer = consumer.timer.call_repeatedly(INTERVAL, self._check_connection)
        if timeout := float(os.environ.get(STOP_VARIABLE) or 0):
            passed = time.monotonic() - min(_signalled, default=time.monotonic())
            consumer.timer.call_after(max(timeout - _MARGIN - passed, 0), self._give_up)

    def _give_up(self) -> None:
        """Return the running tasks to their queues and exit, because the worker is about to be killed.

        After a kill, each task would count a delivery, and frequent scaling could dead-letter a healthy task.
        """
        consumer = self._consumer
        running = [request for request in snapshot(active_requests) if not request.acknowledged]
        if self._stopped.is_set() or not running:
            return
        # Not killed yet: Celery would handle the tasks as lost.
        self._signal_pool(signal.SIGSTOP)
        try:
            for request in running:
                request.acknowledged = True
            if consumer.pool.uses_semaphore and prefork.inner(consumer.pool):
                for pid, tracker in prefork.inner(consumer.pool).trackers.copy().items():
                    tracker.kill(spare=pid)
            for request in running:
                logger.warning("stop timeout: task %s[%s] is requeued", request.name, request.id)
                request.detail = "The node's stop timeout expired."
                warn = functools.partial(logger.warning, "requeueing %s counts a delivery: %s", request.id)
                republish.to_queue(request, consumer.pauses.queue_of(request), warn, started=True)
            consumer.keys.close()
            consumer.reporter.report(final=True)
            self._connection.close()  # waits until the broker has the acknowledgements
            consumer.flush_events()
        finally:
            self._signal_pool(signal.SIGKILL)
            if os.getpgrp() == os.getpid():  # supervisord would leave the tasks' subprocesses running
                os.killpg(os.getpid(), signal.SIGTERM)
            os._exit(0)  # threads cannot be stopped

    def _signal_pool(self, number: int) -> None:
        for pid in prefork.process_ids(self._consumer.pool) if self._consumer.pool.uses_semaphore else ():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    def stop(self) -> None:
        """Wait for the results that are not stored yet, then stop monitoring the connection."""
        commits = self._consumer.batches and self._consumer.batches.commits
        while commits and commits.pending and self._connection and not state.should_terminate:
            self._start_timers()  # they settle those tasks, or requeue them at the stop timeout
            if self._stopped.wait(_READ_TIMEOUT):
                break
        self._stopped.set()
        if self._timer:
            self._timer.cancel()
        if self._timer_thread:
            self._timer_thread.join(timeout=2 * INTERVAL)

    def _withdraw_unstarted(self) -> Iterator[Any]:
        consumer = self._consumer
        yield from consumer.withdraw()
        if not consumer.pool.uses_semaphore or consumer.controller.semaphore is None:
            return
        slot_waiters(consumer.controller.semaphore).clear()
        sent = set()
        for job_id, job in prefork.discard_unsent_jobs(consumer.pool).items():
            batch = consumer.batches.invocations_of(job_id) if consumer.batches else []
            sent |= {invocation.id for invocation in batch} or {job.correlation_id}
        for request in snapshot(reserved_requests):
            if request not in active_requests and request.id not in sent and not request.acknowledged:
                yield request

    def _fire_timers(self) -> None:
        while not self._stopped.wait(INTERVAL / 2):
            try:
                run_timers(self._consumer.hub)
            except Exception:  # the heartbeats must go on
                logger.exception("a timer failed during shutdown")

    def _check_connection(self) -> None:
        if self._stopped.is_set():
            return
        self._consumer.flush_events()  # the event loop no longer does
        try:
            if not self._connection.connected:
                raise RecoverableConnectionError("the broker connection is closed")
            self._connection.drain_events(timeout=_READ_TIMEOUT)
        except TimeoutError:
            return
        except self._consumer.boundary.connection_errors as error:
            logger.warning("connection lost while stopping: %r", error)
            self._stopped.set()  # cancelling the timer would kill this very greenlet
            for request in snapshot(active_requests):
                if request.task.acks_late and not request.acknowledged:
                    cancel_task(request, self._consumer.pool)
