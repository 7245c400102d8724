"""clusterkit's Celery consumer: connects to the broker, sends watchdog keep-alives, and handles shutdown.

The handling of individual messages is in the module `lifecycle`.
"""

from __future__ import annotations

import contextlib
import functools
import sys
import time
from collections import deque
from collections.abc import Callable
from typing import Any, ClassVar

from amqp.exceptions import (
    AccessRefused,
    AMQPNotImplementedError,
    NotAllowed,
    PreconditionFailed,
    RecoverableConnectionError,
)
from celery import signals
from celery.concurrency import solo
from celery.utils.log import get_logger
from celery.worker import state
from kombu import Connection

import clusterkit.runtime.worker.node.cached_values
import clusterkit.runtime.worker.node.commands  # registers control commands
import clusterkit.runtime.worker.node.garbage  # noqa: F401 - connects a receiver
from clusterkit.runtime.compat import registry
from clusterkit.runtime.compat.amqp import wire
from clusterkit.runtime.compat.internals import cancel_task, set_socket_timeout, snapshot
from clusterkit.runtime.compat.monitoring.events import BufferedDispatcher, GreenDispatcher, without_confirms
from clusterkit.runtime.compat.profiling import pool_probes
from clusterkit.runtime.compat.worker import prefork
from clusterkit.runtime.compat.worker.consumer import drop_cancelled_timers, on_connection_retry
from clusterkit.runtime.compat.worker.green_pools import Greenlets
from clusterkit.runtime.contract.node_name import pool_of
from clusterkit.runtime.contract.size_limits import CONSUMERS_PER_CHANNEL
from clusterkit.runtime.core.config import profiles, stops
from clusterkit.runtime.core.config.app_choices import KEPT
from clusterkit.runtime.core.config.celery_settings import weakened
from clusterkit.runtime.core.store import backend, rejections
from clusterkit.runtime.util import probes, safeguards, subprocesses
from clusterkit.runtime.util.watchdog import INTERVAL as WATCHDOG_INTERVAL
from clusterkit.runtime.util.watchdog import watchdog
from clusterkit.runtime.worker import wrappers
from clusterkit.runtime.worker.admit.keys import Keys
from clusterkit.runtime.worker.admit.pause import Pauses
from clusterkit.runtime.worker.admit.rates import Rates
from clusterkit.runtime.worker.admit.step import Admission
from clusterkit.runtime.worker.execute.batches import Batches
from clusterkit.runtime.worker.execute.error_boundary import ErrorBoundary
from clusterkit.runtime.worker.execute.fast_path import FastPath
from clusterkit.runtime.worker.execute.slots import Slots
from clusterkit.runtime.worker.invocation import Invocation
from clusterkit.runtime.worker.lazy_requests import LazyRequests
from clusterkit.runtime.worker.lifecycle import Lifecycle, Request
from clusterkit.runtime.worker.node import resize
from clusterkit.runtime.worker.node.adaptive_prefetch import AdaptivePrefetch
from clusterkit.runtime.worker.node.blocked_loop import LoopWatch
from clusterkit.runtime.worker.node.connectivity import Connectivity
from clusterkit.runtime.worker.node.drain import Drain
from clusterkit.runtime.worker.node.notifier_launcher import Notifier
from clusterkit.runtime.worker.node.queue_depth import QueueDepths
from clusterkit.runtime.worker.node.rebalance import Rebalancer
from clusterkit.runtime.worker.node.reporter import Reporter
from clusterkit.runtime.worker.receive import broker_liveness
from clusterkit.runtime.worker.receive.redelivery import RequeueLog
from clusterkit.runtime.worker.settle import failed_tasks

logger = get_logger(__name__)

#: Seconds that a stopping worker waits for the broker to close the event connection.
CLOSE_TIMEOUT = 2.0
#: Messages delivered within this many seconds after a timed-out one count as timed out too, because a busy
#: broker checks the consumer timeout late, and their own timeout may have expired by then.
_TIMEOUT_WINDOW = 5.0
#: Seconds between removals of cancelled timers.
_SWEEP_INTERVAL = 10.0
#: Seconds between attempts to log in, after the broker has refused one.
_LOGIN_INTERVAL = 1.0
#: Errors after which Celery reconnects, although no outage causes them. The last two come from bootsteps.
_LASTING_ERRORS = (
    PreconditionFailed,
    AccessRefused,
    AMQPNotImplementedError,
    FileNotFoundError,
    PermissionError,
)
#: A node exits after this many of them during its start.
_START_ATTEMPTS = 3
#: Celery's bootsteps that clusterkit replaces.
_REPLACED_STEPS = {
    "Control": "clusterkit.runtime.worker.control:ControlStep",
    "DelayedDelivery": "clusterkit.runtime.worker.receive.delayed_delivery:DelayedDelivery",
}


class Consumer(Lifecycle):
    """clusterkit's replacement for Celery's consumer, selected by the ``worker_consumer`` setting."""

    class Blueprint(Lifecycle.Blueprint):  # type: ignore[name-defined]
        """Celery's consumer bootsteps, plus clusterkit's."""

        default_steps: ClassVar = [
            *(
                _REPLACED_STEPS.get(step.rpartition(":")[2], step)
                for step in Lifecycle.Blueprint.default_steps
            ),
            "clusterkit.runtime.worker.node.recycling:RecyclingStep",
            "clusterkit.runtime.worker.receive.broker_liveness:LivenessStep",
            "clusterkit.runtime.worker.settle.leaks:LeakCheckStep",
            "clusterkit.runtime.worker.execute.fast_path:FastPathStep",
            "clusterkit.runtime.worker.admit.pause:PauseStep",
        ]

    on_task_request: Callable[[Any], None]
    _failed_starts = 0
    _has_started = False
    _loop_watch: LoopWatch | None = None

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        registry.apply(registry.Role.WORKER | registry.Role.CONSUMER)
        self.initial_prefetch_count: int = min(self.initial_prefetch_count, resize.MAX_PREFETCH)
        self._adapt_to_pool()
        if subprocesses.is_supported():
            subprocesses.set_mark()
        elif sys.platform == "linux":
            safeguards.report("the tracking of subprocesses", "RLIMIT_LOCKS (`ulimit -Hx`) must be unlimited")
        stops.prepare()
        signals.worker_shutting_down.connect(stops.announce)  # a busy solo worker cannot call `stop`
        self._drain, self._too_late = None, []
        self._flush_scheduled = self._connecting = False
        self._last_timer_tick = time.monotonic()
        #: Queue -> when the broker reported its deletion on this connection.
        self._deleted_at: dict[str | None, float] = {}
        self._rejections = rejections.recorder(self.app, self.hostname)
        self._notifier = Notifier(self.hostname, backend.expiry_settings(self.app))
        self._keeper = failed_tasks.keeper(self.app, self.hostname)
        self._keeper.adapt_to(self.pool)
        self.boundary = ErrorBoundary(self, self._rejections)
        self.reporter = Reporter(self)
        self._connectivity = Connectivity(self)
        self.depths = QueueDepths(self)
        self.requeue_log = RequeueLog(self.app)
        self.pauses = Pauses(self)
        self.keys = Keys(self)
        #: The tasks that wait in `Slots` or `Batches`, in order.
        self.waiting: deque[Invocation] = deque()
        self.slots = Slots(self) if self.pool.is_green else None
        self.fast_path = FastPath(self, Request)
        self.batches = self._create_batches()
        dispatcher = self.slots or self.batches
        self._dispatch = dispatcher.submit if dispatcher else self.on_task_request
        # Rates come last, so that only a task that starts counts towards them.
        self.admission = Admission(self, self._dispatch, (self.pauses, self.keys, self.rates))
        self.on_task_request = self.admit
        self.acks = self._create_acks()
        self.lazy_requests = self._create_lazy_requests()
        if self.acks and profiles.may_requeue_prefetched(self.prefetch_multiplier):
            Rebalancer(self)
        self._start_tracing()
        if self.hub:
            self.timer.call_repeatedly(_SWEEP_INTERVAL, self._sweep_timers)
            if self.pool.uses_semaphore:
                self.timer.call_repeatedly(pool_probes.SIZE_INTERVAL, pool_probes.measure_sizes)
        if self.timer is not None:  # an empty timer is falsy
            for callback in (self._beat, self._rejections.flush, self._notifier.start):
                self.timer.call_repeatedly(WATCHDOG_INTERVAL, callback)
            self.timer.call_repeatedly(resize.INTERVAL, resize.update_prefetch_soon, (self,))
        for name, (actual, safe) in weakened(self.app).items():
            logger.warning("setting %s is %r, so tasks can be lost; clusterkit sets %r", name, actual, safe)

    def _adapt_to_pool(self) -> None:
        if isinstance(self.pool, solo.TaskPool):
            # No heartbeat is sent while a task runs, so the broker would redeliver a long task.
            self.amqheartbeat = 0
        elif watchdog.heartbeat:
            self.amqheartbeat = watchdog.heartbeat
        if self.hub:
            self.app.events.dispatcher_cls = BufferedDispatcher
        elif self.pool.is_green:
            self.app.events.dispatcher_cls = GreenDispatcher
            # Otherwise Celery creates a backend and a connection per greenlet: half of the worker's CPU time.
            if "result_backend" not in self.app.conf.get(KEPT, ()):
                self.app.conf.result_backend_thread_safe = True
            if pool_of(type(self.pool).__module__) == "gevent":
                Greenlets(self.pool)
                registry.apply(registry.Role.GEVENT_WORKER)

    def _create_batches(self) -> Batches | None:
        profile = profiles.current()
        profiles.apply(profile, self.app)
        if not (self.hub and self.pool.uses_semaphore and profile.batch > 1):
            return None
        if not profile.adapts_prefetch("prefork", self.prefetch_multiplier):
            return Batches(self, profile.batch)
        prefetch = AdaptivePrefetch(self)
        return Batches(self, profile.batch, prefetch.sample, prefetch.requeue_excess)

    def _create_lazy_requests(self) -> LazyRequests | None:
        # A worker that is embedded in an app's tests may lack Celery's fast tracer.
        if self.slots and self.acks and profiles.current().batch > 1 and self.app.use_fast_trace_task:
            return LazyRequests(self, self.slots.submit)
        return None

    def _create_acks(self) -> wire.Acks | None:
        # An app's own tests may use another broker.
        if isinstance(self.pool, solo.TaskPool) or self.conninfo.transport.driver_type != "amqp":
            return None
        if self.hub:
            return wire.Acks(self.call_soon)
        # A gevent or eventlet loop may block for seconds, so a separate greenlet sends the acknowledgements.
        return wire.Acks(functools.partial(self.pool.spawn_n, self._ignore_connection_errors))

    def _ignore_connection_errors(self, send: Callable[[], None]) -> None:
        with contextlib.suppress(*self.boundary.connection_errors):  # the read loop sees them too
            send()

    def _start_tracing(self) -> None:
        cluster = self.app.conf.get("clusterkit_cluster_file")
        if cluster is None or not cluster.traces:
            return
        try:
            from clusterkit.runtime.worker.execute import tracing  # noqa: PLC0415 - optional dependencies
        except ImportError as error:
            safeguards.report("tracing", f"{error}; deploy a new release, because `traces` was set later")
        else:
            wrappers.span_wrapper = tracing.traced
            tracing.attach(cluster.traces, self.pool)

    def _sweep_timers(self) -> None:
        if not self._drain:  # during shutdown another thread fires the timers
            drop_cancelled_timers(self.timer)

    def _beat(self) -> None:
        """Tell the watchdog, which kills hung workers, that this worker is alive. A timer calls this method.

        It sends no keep-alive while a gevent or eventlet worker is consuming. The consumer's loop sends them
        then, so that the watchdog notices if that loop hangs.
        """
        self._last_timer_tick = time.monotonic()
        if self.is_stopping():  # a blocked loop may not see the signal for a long time
            watchdog.stopping()
        if self.hub or self._drain or self._connecting:
            watchdog.beat()

    @functools.cached_property
    def rates(self) -> Rates:
        """The rate limits. They are created on first use, by Celery's constructor."""
        return Rates(self)

    def bucket_for_task(self, type: Any) -> None:  # noqa: A002 - Celery's signature
        """Update the task's rate limit, and give Celery no token bucket. Called when any limit changes."""
        if not self.disable_rate_limits:
            self.rates.update(type)

    def ensure_connected(self, conn: Connection) -> Connection:
        """Connect ``conn``, however long that takes, without triggering the worker's hang detection."""

        def on_retry() -> None:
            watchdog.beat()
            self.reporter.report()
            if self.batches and self.batches.commits:
                self.batches.commits.answer_requests()
            # Threads keep running without a connection. Pool processes are terminated, but the stopped loop
            # does not see them exit, so their leases must expire.
            if not self.pool.uses_semaphore:
                self.keys.check()

        on_error = functools.partial(self._connectivity.record, probes.BROKER)
        on_connection_retry(conn, on_retry, on_error)
        self._connecting = True  # on gevent and eventlet, one attempt can last until the kernel's timeout
        try:
            connected = super().ensure_connected(conn)
        except (AccessRefused, NotAllowed) as error:  # kombu does not retry them, and Celery does so at once
            on_error(error)
            on_retry()
            time.sleep(_LOGIN_INTERVAL)
            raise
        finally:
            self._connecting = False
        self._connectivity.record(probes.BROKER, None)
        if connected.transport.driver_type == "amqp":
            broker_liveness.limit_waits(connected, self)
        return connected

    def connection_for_read(self, heartbeat: float | None = None) -> Connection:
        """Return the connection on which tasks and control commands arrive."""
        connection = without_confirms(self.app.connection_for_read(heartbeat=heartbeat))
        connection = self.ensure_connected(connection)
        if self.acks:
            wire.buffer_reads(connection)
        return connection

    def connection_for_write(self, url: str | None = None, heartbeat: float | None = None) -> Connection:
        """Return the connection for sending events. On gevent and eventlet, its heartbeats are off."""
        connection = self.app.connection_for_write(url=url, heartbeat=heartbeat if self.hub else 0)
        return self.ensure_connected(without_confirms(connection))

    def register_with_event_loop(self, hub: Any) -> None:
        """Register with the event loop ``hub``, then patch two defects of Celery's prefork pool.

        With the patches, an error in handling a task's result does not stop the event loop, and a hard time
        limit is enforced on time even if it is shorter than the soft limit.
        """
        super().register_with_event_loop(hub)
        prefork.harden(self.pool, self.boundary.connection_errors)

    def loop_args(self) -> tuple[Any, ...]:
        """Return the arguments for Celery's event loop, which is about to consume on a new connection."""
        if watchdog.seconds and not self.pool.uses_semaphore:
            self._loop_watch = self._loop_watch or LoopWatch(self)
            self._loop_watch.on_connected()
        self.pauses.before_consuming()
        self._loop_connection = self.connection.connection
        return tuple(super().loop_args())

    def on_ready(self) -> None:
        """Finish start-up: begin to report metrics and dead-lettered tasks, and turn on hang detection."""
        self._has_started = True
        self.task_consumer.first_prefetch = self.initial_prefetch_count
        if (cluster := self.app.conf.get("clusterkit_cluster_file")) and cluster.existing_broker:
            self.task_consumer.max_consumers = CONSUMERS_PER_CHANNEL
        self.task_consumer.on_stopped = self._on_consumer_stopped
        if (batches := self.batches) and self.acks:
            wire.Splitter(
                self.task_consumer, self.acks, batches.short_task, batches.submit_unparsed, state.revoked
            )
        elif (lazy := self.lazy_requests) and self.acks:
            wire.Splitter(self.task_consumer, self.acks, lazy.task_named, lazy.submit, state.revoked)
        elif self.acks and not self.pool.uses_semaphore:
            wire.Splitter(self.task_consumer, self.acks, self.app.tasks.get, wire.dispatch, ())
        super().on_ready()  # runs the app's `worker_ready` receivers, which may be slow
        probes.status.report(probes.READY)
        self._notifier.start()
        self.reporter.report()
        watchdog.arm(self.hostname)

    def perform_pending_operations(self) -> None:
        """Run Celery's deferred calls, such as acks. On gevent and eventlet, also check the connection.

        Raises:
            RecoverableConnectionError: the broker connection was lost, even if kombu has reopened it since.
                kombu 5.7 does not resubscribe to the queues, so this error makes Celery reconnect fully.
        """
        # A loop that spins without letting any greenlet run is hung too.
        if self.hub or time.monotonic() - self._last_timer_tick < 3 * WATCHDOG_INTERVAL:
            watchdog.beat()
        super().perform_pending_operations()
        connection = self.connection
        if self.hub or connection is None or self._drain:
            return
        if isinstance(self.event_dispatcher, GreenDispatcher):
            self.event_dispatcher.reconnect_if_stuck()
        if not connection.connected or connection.connection is not self._loop_connection:
            raise RecoverableConnectionError("the worker lost its broker connection and will reconnect")

    def _on_consumer_stopped(self, tag: str) -> None:
        """Handle the broker's cancellation of consumer ``tag``, after a consumer timeout or a queue deletion.

        RabbitMQ 4.3 names neither the cause nor the messages, so their age decides. After a timeout, cancel
        the consumer's oldest tasks, which the broker redelivers. After a deletion, let the tasks finish
        (https://www.rabbitmq.com/docs/consumers#acknowledgement-timeout).
        """
        self.synchronize()
        now = time.monotonic()
        running = [
            request
            for request in snapshot(state.active_requests)
            if request.time_start
            and not request.acknowledged
            and request.message.delivery_info["consumer_tag"] == tag
        ]
        oldest = min((request.message.arrived for request in running), default=now)
        if not running or now - oldest < profiles.longest_hold():
            self._deleted_at[self.task_consumer.queue_of(tag)] = now
            return
        for request in running:
            if request.message.arrived <= oldest + _TIMEOUT_WINDOW:
                cancel_task(request, self.pool)

    def synchronize(self) -> None:
        """Update `celery.worker.state`, which lags while a pool process runs several tasks as one batch."""
        if self.batches:
            self.batches.synchronize()
        self.fast_path.clear()  # the caller may set a rate limit or a time limit next

    def parse_waiting(self) -> None:
        """Build a Celery ``Request`` for each prefetched message that is not parsed yet."""
        if self.batches:
            self.batches.parse_waiting()

    def unparsed(self) -> list[wire.Delivery]:
        """Return the prefetched messages that are not parsed yet. ``reserved_requests`` omits them."""
        invocations = self.batches.invocations() if self.batches else ()
        return [invocation.delivery for invocation in invocations if invocation.delivery]

    def withdraw(self) -> list[Any]:
        """Remove all prefetched tasks from the worker's in-memory queues, so that none of them starts.

        Return the removed requests, except those that were queued for a prefork pool process. Those remain in
        Celery's ``reserved_requests``, from where a warm shutdown requeues them.
        """
        if self.batches:
            self.batches.withdraw()
        too_late, self._too_late = [*self._too_late, *self.admission.withdraw()], []
        return [*(self.slots.withdraw() if self.slots else self.boundary.withdraw()), *too_late]

    def on_connection_error_after_connected(self, exc: Exception) -> None:
        """Handle a lost broker connection. First drop the prefetched requests, so that none can start.

        Raise ``exc`` if it keeps the node from starting. The node then exits with a traceback, as Celery
        does without `broker_channel_error_retry`, and a deployment reports that at once.
        """
        if not self._has_started and isinstance(exc, _LASTING_ERRORS):
            self._failed_starts += 1
            if self._failed_starts == _START_ATTEMPTS:
                raise exc
        probes.status.report("disconnected")  # cancelling the tasks runs the app's code, which may block
        self.withdraw()
        self._spare_orphans()
        super().on_connection_error_after_connected(exc)

    def _spare_orphans(self) -> None:
        """Keep Celery from cancelling the tasks whose queue was deleted: nothing would run them again."""
        deleted_at, self._deleted_at = self._deleted_at, {}
        for request in snapshot(state.active_requests) if deleted_at else ():
            queue = self.task_consumer.queue_of(request.message.delivery_info["consumer_tag"])
            if queue and queue in deleted_at and request.message.arrived <= deleted_at[queue]:
                request.acknowledged = request.is_orphan = True

    def on_close(self) -> None:
        """Forget the prefetched tasks when the connection closes, because the broker redelivers them.

        Skip this during a shutdown. The worker could otherwise forget a task that a pool process is just
        starting. That task would not be acknowledged, and would run twice.
        """
        self._flush_scheduled = False  # the hub drops its pending calls after a connection error
        probes.status.report("disconnected")
        if not self._drain:
            self.withdraw()
            super().on_close()

    def cancel_active_requests(self) -> None:
        """Cancel the running tasks for a cold shutdown, and keep prefetched tasks from starting."""
        if self.batches:
            self.batches.withdraw()
        self.boundary.withdraw()  # or they would start in the threads of the cancelled async tasks
        super().cancel_active_requests()

    def stop(self) -> None:
        """Stop consuming and requeue the tasks that have not started."""
        watchdog.stopping()
        stops.announce()
        self._keeper.finish()
        self._drain = Drain(self)
        if self.event_dispatcher:
            # During a memory or disk alarm the broker does not even reply to connection.close.
            set_socket_timeout(self.event_dispatcher.connection, CLOSE_TIMEOUT)
            self.flush_events()
        super().stop()
        if self.acks and self.connection:
            self._ignore_connection_errors(self.acks.flush)
        self._drain.start()

    def shutdown(self) -> None:
        """Close the connection, after all tasks have finished."""
        if self._drain:
            self._drain.stop()
        self.keys.close()
        if state.should_terminate is None:  # a cold shutdown has interrupted tasks
            watchdog.finished()
        self.reporter.report(final=True)
        self.flush_events()  # or the last tasks would seem to run forever
        super().shutdown()
