"""The worker's consumer: no message ends the worker, none disappears for being unreadable or untouched.

Celery 5.7 acknowledges (forgets) a message that cannot be decoded, and one that names a known task and is
none can end the worker's main process, then the next worker's. Here both go to the dead letters, with a
line in the log that says why, and a note of it for the operator (``rejections``).
"""

from __future__ import annotations

import contextlib
import functools
import time
from typing import TYPE_CHECKING, Any, ClassVar

import celery.worker.consumer
from amqp.exceptions import RecoverableConnectionError
from celery import bootsteps, signals
from celery.concurrency import solo
from celery.exceptions import NotRegistered
from celery.utils.log import get_logger
from celery.utils.threads import bound_open_broker_sockets
from celery.utils.time import rate
from celery.worker import state

import clusterkit.runtime._worker.commands  # noqa: F401 - registers control commands, as `giveback` does
from clusterkit.runtime._compat import apps, registry
from clusterkit.runtime._config import profiles
from clusterkit.runtime._config.no_loss import weakened
from clusterkit.runtime._config.node_name import pool_of
from clusterkit.runtime._store import rejections
from clusterkit.runtime._util.watchdog import INTERVAL as BEAT
from clusterkit.runtime._util.watchdog import watchdog
from clusterkit.runtime._worker import (
    broker_liveness,
    buffered_reads,
    failures,
    forks,
    requeue,
    resize,
    task_log,
    timers,
    validation,
)
from clusterkit.runtime._worker.acks import Acks
from clusterkit.runtime._worker.adaptive_prefetch import Ahead
from clusterkit.runtime._worker.batches import Batches
from clusterkit.runtime._worker.drain import Drain, end_task
from clusterkit.runtime._worker.error_boundary import Guard
from clusterkit.runtime._worker.events import GATHER, Dispatcher, Together, without_confirms
from clusterkit.runtime._worker.greenlets import Greenlets
from clusterkit.runtime._worker.notifier_launcher import Notifier
from clusterkit.runtime._worker.queue_depth import Depths
from clusterkit.runtime._worker.rates import Limiter, Rate
from clusterkit.runtime._worker.rebalance import Surplus
from clusterkit.runtime._worker.redelivery import Requeues
from clusterkit.runtime._worker.reporter import Reporter
from clusterkit.runtime._worker.request import Request, held
from clusterkit.runtime._worker.slots import Slots
from clusterkit.runtime._worker.validation import MalformedTaskError

if TYPE_CHECKING:
    import logging
    from collections.abc import Callable

    from celery import Celery
    from kombu import Connection, Message

    from clusterkit.runtime._config.cluster_file import ClusterFile

logger: logging.Logger = get_logger(__name__)

#: Seconds a stopping worker waits for the broker to close the connection of its events.
CLOSE_TIMEOUT = 2.0
#: Seconds after a late message within which others came that count as late, too: a busy broker looks late
#: itself, and what is in time now will not be in a moment.
_LATE_TOGETHER = 5.0
#: Name of one of Celery's bootsteps -> the kit's replacement.
_OWN_STEPS = {
    "Control": "clusterkit.runtime._worker.control:ControlStep",
    "DelayedDelivery": "clusterkit.runtime._worker.delayed_delivery:DelayedDelivery",
}


class Consumer(celery.worker.consumer.Consumer):
    """Celery's consumer, with dead letters for what cannot run and events that never block."""

    class Blueprint(celery.worker.consumer.Consumer.Blueprint):
        """The steps of a consumer's start, with the kit's own."""

        default_steps: ClassVar = [
            _OWN_STEPS.get(step.rpartition(":")[2], step)
            for step in celery.worker.consumer.Consumer.Blueprint.default_steps
        ] + [
            "clusterkit.runtime._worker.recycling:ReplacementStep",
            "clusterkit.runtime._worker.broker_liveness:SilenceStep",
            "clusterkit.runtime._worker.leaks:StuckStep",
        ]

    def __init__(self, *args: Any, app: Celery, **kwargs: Any) -> None:
        patience = app.conf.broker_connection_timeout
        super().__init__(*args, app=app, **kwargs)
        # With gevent Celery 5.7 takes it away, for a defect that gevent no longer has: a worker would wait
        # minutes for a broker that answers nothing.
        app.conf.broker_connection_timeout = patience
        registry.apply(registry.Role.WORKER)
        task_log.Successes()
        if isinstance(self.pool, solo.TaskPool):
            # Nobody would send any while a task runs, and a long one would be delivered again beside itself.
            self.amqheartbeat = 0
        if self.hub:
            self.app.events.dispatcher_cls = Together
        elif self.pool.is_green:
            self.app.events.dispatcher_cls = Dispatcher
            # Each task has a greenlet of its own, for which Celery would make a result backend of its own:
            # half of the worker's processor time, and a new connection to the store for each result.
            self.app.conf.result_backend_thread_safe = True
            if pool_of(type(self.pool).__module__) == "gevent":
                Greenlets(self.pool)
                forks.isolate()
        self._drain: Drain | None = None
        self._gathers_events = False
        self._connects = False
        self._greenlets_ran = time.monotonic()
        #: Not for the pool `solo`, which takes the next message when its task has ended.
        self.acks: Acks | None = None
        #: Only where a loop drives a pool of processes.
        self.batches: Batches | None = None
        self._notes = rejections.notes(self.app, self.hostname)
        self._notifier = Notifier(self.hostname)
        self.guard = Guard(self, self._notes)
        #: Only with greenlets.
        self.slots: Slots | None = None
        if self.pool.is_green:
            self.slots = Slots(self.pool, self.guard.process, self.guard.connection_trouble)
            self.on_task_request = self.slots.take
        self.reporter = Reporter(self)
        self._arrivals = task_log.Arrivals()
        self.depths = Depths(self)
        self.requeues = Requeues(self.app)
        self._run_in_batches(profiles.current())
        self._acknowledge_together()
        #: Requests that arrived after the signal to stop.
        self._too_late: list[Any] = []
        self._start_nothing_after_signal()
        if self.acks and profiles.may_give_back(self.prefetch_multiplier):  # not `solo`, and with RabbitMQ
            Surplus(self)
        self._trace()
        if self.timer is not None:  # an empty one counts as false
            self.timer.call_repeatedly(BEAT, self._beat)
            self.timer.call_repeatedly(BEAT, self._notes.flush)
            self.timer.call_repeatedly(BEAT, self._notifier.start)
            self.timer.call_repeatedly(resize.INTERVAL, resize.fit_prefetch, (self,))
        for name, (has, should) in weakened(self.app).items():
            logger.warning("setting %s is %r; tasks can be lost: the kit sets %r", name, has, should)

    def _run_in_batches(self, profile: profiles.Profile) -> None:
        profiles.apply(profile, self.app)
        if self.hub and self.pool.uses_semaphore and profile.batch > 1:
            ahead = Ahead(self) if profile.takes_as_needed("prefork", self.prefetch_multiplier) else None
            self.batches = Batches(self, profile.batch, ahead)
            self.on_task_request = self.batches.take
        if self.hub:
            self.timer.call_repeatedly(timers.INTERVAL, self._sweep_timers)

    def _acknowledge_together(self) -> None:
        # An app's own tests may have another broker.
        if isinstance(self.pool, solo.TaskPool) or self.conninfo.transport.driver_type != "amqp":
            return
        # A loop of greenlets may wait for seconds. So a greenlet sends what those ended that ran before it.
        soon = self.call_soon if self.hub else functools.partial(self.pool.spawn_n, self._unless_lost)
        self.acks = Acks(soon)
        take = self.on_task_request

        def on_task_request(request: Any) -> None:
            request.acknowledge_with_others = self._acknowledge
            take(request)

        self.on_task_request = on_task_request

    def _start_nothing_after_signal(self) -> None:
        """Hold tasks that arrive after SIGTERM, for `Drain` to requeue.

        The signal handler only sets a flag and does not interrupt the loop's wait for messages, so Celery 5.7
        would start the next tasks that arrive. A task that was requeued repeatedly does start: each requeue
        counts towards its delivery limit, and all nodes of its queue may be stopping.
        """
        take = self.on_task_request

        def on_task_request(request: Any) -> None:
            if _is_asked_to_stop() and requeue.may_leave(request):
                self._too_late.append(request)
            else:
                take(request)

        self.on_task_request = on_task_request

    def _unless_lost(self, send: Callable[[], None]) -> None:
        """Call ``send``; when the connection is lost, who reads it is told, too."""
        with contextlib.suppress(*self.connection_errors, *self.channel_errors):
            send()

    def _trace(self) -> None:
        cluster: ClusterFile | None = self.app.conf.get("clusterkit_cluster_file")
        if cluster is None or not cluster.traces:
            return
        try:
            from clusterkit.runtime._worker import tracing  # noqa: PLC0415 - others do not install what it needs
        except ImportError as error:
            logger.warning("no traces: %s; this release is older than `traces` in the inventory", error)
        else:
            tracing.attach(cluster.traces, self.pool)

    def _sweep_timers(self) -> None:
        if not self._drain:  # then another thread fires them
            timers.sweep(self.timer)

    def _beat(self) -> None:
        """Say that the main process is alive: its loop fires this timer.

        A greenlet fires it where there are greenlets: there the loop says so itself, unless it waits.
        """
        self._greenlets_ran = time.monotonic()
        if _is_asked_to_stop():
            # Its loop may not see that for as long as it waits.
            watchdog.stopping()
        if self.hub or self._drain or self._connects:
            watchdog.beat()

    def ensure_connected(self, conn: Connection) -> Connection:
        """Return ``conn`` when it is connected, however long that takes; each try is a sign of life.

        So is the timer's beat meanwhile: with greenlets one try lasts as long as the kernel's patience.
        """
        ensure = conn.ensure_connection

        def ensure_connection(*args: Any, callback: Callable[[], Any] | None = None, **options: Any) -> Any:
            def tried() -> None:
                watchdog.beat()
                self.reporter.report()
                if callback:
                    callback()

            return ensure(*args, callback=tried, **options)

        conn.ensure_connection = ensure_connection
        self._connects = True
        try:
            connected = super().ensure_connected(conn)
        finally:
            self._connects = False
        if connected.transport.driver_type == "amqp":  # an app's own tests may have another broker
            broker_liveness.bound(connected, self)
        return connected

    def on_ready(self) -> None:
        """Note with what prefetch consuming began, for it may change (``resize``)."""
        self.task_consumer.first_prefetch = self.initial_prefetch_count
        self.task_consumer.on_stopped = self._end_late
        super().on_ready()  # the app's own preparations, which may take their time
        self._notifier.start()
        self.reporter.report()
        if not isinstance(self.pool, solo.TaskPool):  # its loop stands still while a task runs
            watchdog.arm()

    def _end_late(self, tag: str) -> None:
        """End the tasks whose messages the broker took back, for they run again.

        It does not say which they are. But it counts from the delivery of each (RabbitMQ 4.3,
        https://www.rabbitmq.com/docs/consumers#acknowledgement-timeout), however long a task waited here
        before it began: so the first that came to the consumer ``tag`` is late.
        """
        self.synchronize()
        running = [
            request
            for request in held(state.active_requests)
            if request.time_start
            and not request.acknowledged
            and request.message.delivery_info["consumer_tag"] == tag
        ]
        first = min((request.message.arrived for request in running), default=0.0)
        for request in running:
            if request.message.arrived <= first + _LATE_TOGETHER:
                end_task(request, self.pool)

    def stop(self) -> None:
        """Stop consuming for good, and see to what is still here."""
        self._drain = Drain(self)
        watchdog.stopping()
        if self.event_dispatcher:
            # In an alarm the broker does not even answer that this connection may close.
            bound_open_broker_sockets(self.event_dispatcher.connection, CLOSE_TIMEOUT)
        super().stop()
        if self.acks and self.connection:
            self._unless_lost(self.acks.flush)
        self._drain.begin()

    def on_send_event_buffered(self) -> None:
        """Have events of tasks leave together a moment later; Celery's leave at the loop's next turn.

        A worker that is not busy sent each in a message of its own, which cost it half a millisecond a task.
        """
        if self._drain:
            super().on_send_event_buffered()
        elif not self._gathers_events:
            self._gathers_events = True
            self.call_soon(self.timer.call_after, GATHER, self._flush_gathered)

    def _flush_gathered(self) -> None:
        self._gathers_events = False
        self._flush_events()

    def synchronize(self) -> None:
        """Bring Celery's worker state up to date with the pool, before it is inspected or acted on."""
        if self.batches:
            self.batches.synchronize()

    def withdraw(self) -> list[Any]:
        """Prevent all waiting requests from starting; return those that no process pool knows of."""
        if self.batches:
            self.batches.withdraw()
        too_late, self._too_late = self._too_late, []
        return [*(self.slots.withdraw() if self.slots else self.guard.withdraw()), *too_late]

    def cancel_active_requests(self) -> None:
        """Cancel the running tasks for a cold shutdown, after settling those that have finished."""
        if self.batches:
            self.batches.withdraw()
        super().cancel_active_requests()

    def on_connection_error_after_connected(self, exc: Exception) -> None:
        """End what the lost connection had delivered; what waits would begin in its place."""
        self.withdraw()
        super().on_connection_error_after_connected(exc)

    def on_close(self) -> None:
        """Forget what a lost connection had delivered; a worker that stops forgets nothing.

        Celery's would drop a task that was just written to its process and not begun yet; it would run, and
        again at another worker.
        """
        # When an acknowledgement meets the lost connection, the hub drops what was to be called after it, and
        # the flush that events wait for may have been that.
        self._gathers_events = False
        if not self._drain:
            self.withdraw()
            super().on_close()

    def _acknowledge(self, message: Message) -> bool:
        """Acknowledge ``message`` together with others; False: it has to be done the usual way."""
        return bool(self.acks and not self._drain and self.acks.add(message))

    def shutdown(self) -> None:
        """Close the connection; all tasks have ended."""
        if self._drain:
            self._drain.end()
        self.reporter.report(ended=True)
        super().shutdown()

    def connection_for_read(self, heartbeat: float | None = None) -> Connection:
        """Return the connection that tasks and control commands arrive on."""
        connection = self.ensure_connected(
            without_confirms(self.app.connection_for_read(heartbeat=heartbeat))
        )
        if self.acks:
            buffered_reads.read_ahead(connection)
        return connection

    def connection_for_write(self, url: str | None = None, heartbeat: float | None = None) -> Connection:
        """Return the connection that the worker's own events leave on.

        That of greenlets has no heartbeat but the events: nobody reads it.
        """
        beat = heartbeat if self.hub else 0
        return self.ensure_connected(without_confirms(self.app.connection_for_write(url=url, heartbeat=beat)))

    def loop_args(self) -> tuple[Any, ...]:
        """Return what the loop is called with; it begins on the connection that is there now."""
        self._begun_on = self.connection.connection
        args: tuple[Any, ...] = super().loop_args()
        return args

    def perform_pending_operations(self) -> None:
        """Do what greenlets have left to the loop of a gevent or eventlet worker, which calls this each time.

        Raises:
            RecoverableConnectionError: the connection was lost. kombu makes one that it finds dead anew in
                silence, and without consumers: when the greenlet that acknowledges a task is the first to
                notice, Celery's loop would go on for ever and get no task any more (5.7).
        """
        # A loop that turns and lets no greenlet run stands still as well.
        if self.hub or time.monotonic() - self._greenlets_ran < 3 * BEAT:
            watchdog.beat()
        super().perform_pending_operations()
        connection = self.connection
        if self.hub or connection is None or self._drain:
            return
        if isinstance(self.event_dispatcher, Dispatcher):
            self.event_dispatcher.renew_if_stuck()
        if not connection.connected or connection.connection is not self._begun_on:
            raise RecoverableConnectionError("the connection that tasks arrive on was lost")

    def on_decode_error(self, message: Message, exc: Exception) -> None:
        """Send a message that cannot be decoded to the dead letters; Celery would acknowledge it."""
        if self.acks:
            self.acks.seen(message)
        self._to_dead_letters(message, validation.explain(message, exc))

    def on_unknown_message(self, body: Any, message: Message) -> None:
        """Let Celery reject a message that names no task."""
        self._notes.write(message, MalformedTaskError("the message names no task"))
        super().on_unknown_message(body, message)

    def on_unknown_task(self, body: Any, message: Message, exc: Exception) -> None:
        """Send a task that this worker's release does not have to the dead letters.

        Celery would also store its failure, without those who wait for its chord or have an error callback:
        who tells of dead letters does all of it (`clusterkit.runtime.services.deadletter_notifier`).
        """
        del body
        self._to_dead_letters(message, NotRegistered(*exc.args))
        said = message.headers if "task" in message.headers else message.payload
        signals.task_unknown.send(sender=self, message=message, exc=exc, name=said["task"], id=said["id"])

    def on_invalid_task(self, body: Any, message: Message, exc: Exception) -> None:
        """Let Celery reject what it finds no task."""
        self._notes.write(message, exc)
        super().on_invalid_task(body, message, exc)

    def update_strategies(self) -> None:
        """Have Celery make what takes and what runs each task."""
        if isinstance(self.pool, solo.TaskPool):
            # While a task runs this node hears no question whether it does: who revokes it has to know.
            for task in self.app.tasks.values():
                task.track_started = True
        for task in self.app.tasks.values():
            task.Request = apps.with_own(task.Request, Request)
        super().update_strategies()
        failures.contain(self.app.tasks.values())

    @functools.cached_property
    def _limiter(self) -> Limiter:
        return Limiter(self)

    def bucket_for_task(self, type: Any) -> Rate | None:  # noqa: A002 - Celery's signature
        """Return the limit of a task; also asked for when the rate of any task was changed."""
        per_second = rate(getattr(type, "rate_limit", None))
        before = self.task_buckets[type.name]
        if before and before.per_second == per_second:
            return before  # type: ignore[no-any-return]
        return self._limiter.rate(type, per_second) if per_second else None

    def _limit_task(self, request: Any, bucket: Rate, tokens: int) -> None:
        del tokens
        self._limiter.take(request, bucket)

    def _limit_post_eta(self, request: Any, bucket: Rate, tokens: int) -> None:
        self.qos.decrement_eventually()
        self._limit_task(request, bucket, tokens)

    def create_task_handler(self, *args: Any, **kwargs: Any) -> Callable[[Message], Any]:
        """Return what handles each arriving message."""
        handle = super().create_task_handler(*args, **kwargs)

        def on_task_received(message: Message) -> Any:
            message.arrived = time.monotonic()
            if self.acks:
                self.acks.seen(message)
            if self.blueprint.state != bootsteps.RUN:  # it was on its way when consuming was stopped
                return message.reject_log_error(logger, self.connection_errors, requeue=True)
            try:
                validation.check(message)
            except Exception as error:  # noqa: BLE001 - a decoder may raise anything
                return self._to_dead_letters(message, error)
            if _came_back_uncounted(message):
                return message.reject_log_error(logger, self.connection_errors, requeue=True)
            self._arrivals.message = message
            try:
                return handle(message)
            except self.guard.connection_trouble:
                raise
            except Exception as error:  # noqa: BLE001 - whatever it is, it concerns this message
                return self._give_up(message, error)

        return on_task_received

    def register_with_event_loop(self, hub: Any) -> None:
        """Begin to take reports of the pool's processes, which are there by now."""
        super().register_with_event_loop(hub)
        self.guard.cover_pool()

    def _give_up(self, message: Message, error: Exception) -> None:
        """Settle ``message``, which raised ``error`` here; the worker goes on."""
        if message.acknowledged:
            logger.critical("after a message was settled", exc_info=error)
        elif self.guard.goes_back(error):
            logger.critical("message back to its queue", exc_info=error)
            message.reject_log_error(logger, self.connection_errors, requeue=True)
        else:
            self._to_dead_letters(message, error)
        self.guard.forget(message)

    def _to_dead_letters(self, message: Message, error: Exception) -> None:
        self._notes.write(message, error)
        logger.critical(
            "message to the dead letters: %s: %s (task %r, id %r, content type %r, routing key %r)",
            type(error).__name__,
            error,
            (message.headers or {}).get("task"),
            (message.headers or {}).get("id"),
            message.content_type,
            (message.delivery_info or {}).get("routing_key"),
        )
        message.reject_log_error(logger, self.connection_errors)


def _is_asked_to_stop() -> bool:
    return state.should_stop is not None and state.should_stop is not False  # 0 is an exit code


def _came_back_uncounted(message: Message) -> bool:
    """Whether ``message`` has to go back once more, so that the broker counts how often it was delivered.

    From RabbitMQ 4.3 a message that its worker held too long does not count towards the delivery limit: a
    task that never ends would come again for ever. What a worker rejects does count.
    """
    if not message.delivery_info.get("redelivered"):  # what the headers say is of another queue
        return False
    delivered, counted = (message.headers.get(name) or 0 for name in ("x-acquired-count", "x-delivery-count"))
    return bool(delivered > 2 * counted)  # each time that did not count, and one rejection for each
