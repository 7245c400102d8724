"""Handles a task message in five steps: receive, validate, admit to the pool, execute, ack or reject.

Every message ends in one of three ways: it is acknowledged, requeued or dead-lettered. None may crash the
worker or stay unacknowledged. Celery 5.7 acknowledges a message that it cannot decode, and crashes on some
malformed ones. This module dead-letters both kinds, with the reason in the log and in the result store.

On a prefork worker, most messages of short tasks take the fast path (`execute.fast_path`): a pool process
parses, validates and executes the message, and the main process only acknowledges it. On gevent and eventlet,
`lazy_requests` is the fast path.

This code runs for every message, so for speed it checks for rare cases before it calls other modules.
"""

from __future__ import annotations

import functools
import signal as os_signals
import time
from contextlib import nullcontext
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from billiard.exceptions import Terminated, WorkerLostError
from celery import bootsteps, platforms, signals
from celery.concurrency import solo
from celery.exceptions import NotRegistered, Reject, TimeLimitExceeded
from celery.utils.log import get_logger
from celery.worker import state

from clusterkit.runtime.compat.app import apps
from clusterkit.runtime.compat.internals import exception_of
from clusterkit.runtime.compat.monitoring.events import FLUSH_DELAY
from clusterkit.runtime.compat.profiling import pool_probes, stacks
from clusterkit.runtime.compat.worker import task_log
from clusterkit.runtime.compat.worker.consumer import BaseConsumer
from clusterkit.runtime.compat.worker.request import was_cancelled, was_revoked
from clusterkit.runtime.contract import custom_properties, priority_order
from clusterkit.runtime.contract.headers import DEFERRED, REDELIVERED
from clusterkit.runtime.contract.queues import DELAY, hide_delay
from clusterkit.runtime.contract.replies import stack_text
from clusterkit.runtime.core import server_waits
from clusterkit.runtime.core.store import rejections
from clusterkit.runtime.core.task_counters import counters
from clusterkit.runtime.masking import masker
from clusterkit.runtime.worker import wrappers
from clusterkit.runtime.worker.execute import revokes
from clusterkit.runtime.worker.receive import redelivery, validation
from clusterkit.runtime.worker.settle import deferral, ending, failures, requeue
from clusterkit.runtime.worker.settle.revoked import end_workflow

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from billiard.einfo import ExceptionInfo
    from kombu import Message

    from clusterkit.runtime.compat.amqp import wire
    from clusterkit.runtime.worker.admit.keys import Keys
    from clusterkit.runtime.worker.admit.step import Admission
    from clusterkit.runtime.worker.execute import fast_path
    from clusterkit.runtime.worker.execute.error_boundary import ErrorBoundary
    from clusterkit.runtime.worker.node.drain import Drain

logger = get_logger(__name__)


class Lifecycle(BaseConsumer):
    """The part of the worker's consumer that validates, dispatches and acknowledges task messages."""

    boundary: ErrorBoundary
    admission: Admission
    keys: Keys
    #: None on the solo pool and with brokers other than RabbitMQ.
    acks: wire.Acks | None
    #: Passes a request to the pool, or queues it until a slot is free.
    _dispatch: Callable[[Request], None]
    _rejections: rejections.Recorder
    #: Set once the worker is shutting down.
    _drain: Drain | None
    #: Requests that arrived after the signal to stop.
    _too_late: list[Request]
    _flush_scheduled: bool
    #: The number of tasks that have finished on the fast path.
    fast_path_count: int = 0

    @staticmethod
    def is_stopping() -> bool:
        """Return whether the worker has received the signal for a warm shutdown."""
        return state.should_stop is not None and state.should_stop is not False  # 0 is an exit code

    @classmethod
    def has_custom_handler(cls) -> bool:
        """Return whether the app's consumer class overrides how messages are received."""
        return cls.create_task_handler is not Lifecycle.create_task_handler

    # 1. Receive. `compat.amqp.wire` has read the frames and decoded the headers.

    def create_task_handler(self, *args: Any, **kwargs: Any) -> Callable[[Message], Any]:
        """Return the callback for each delivered message."""
        build_request_and_admit = super().create_task_handler(*args, **kwargs)

        def on_task_received(message: Message) -> Any:
            message.arrived = time.monotonic()
            if self.acks:
                self.acks.track(message)
            if self.blueprint.state != bootsteps.RUN:  # it was in flight when the consumer was cancelled
                return self._requeue(message)
            try:
                validation.check(message)
            except Exception as error:  # noqa: BLE001 - a decoder may raise anything
                return self._dead_letter(message, error)
            if message.delivery_info.get("redelivered") and redelivery.has_uncounted_delivery(message):
                return self._requeue(message)
            if message.headers.pop(REDELIVERED, False):  # removed, because a retry would copy it
                message.delivery_info["redelivered"] = True
            task_log.received.message = message
            try:
                if self.event_dispatcher:
                    self.event_dispatcher.arriving = self._described(message)
                return self._defers(message) or build_request_and_admit(message)
            except self.boundary.connection_errors:
                raise
            except Exception as error:  # noqa: BLE001 - must affect only this message
                return self._abandon(message, error)

        return on_task_received

    def _described(self, message: Message) -> dict[str, Any]:
        """Return the fields of `task-received` that Celery's strategy omits."""
        route = message.delivery_info
        attempt = ending.received(
            message.headers, message.payload, self.hostname, redelivered=bool(route.get("redelivered"))
        )
        described = masker.described(message.headers, route.get("routing_key"), message.payload)
        return described | attempt.to_event() | {"uuid": message.headers.get("id")}

    def request_options(self, message: Message) -> dict[str, Any]:
        """Return the arguments that connect a ``Request`` for ``message`` to this consumer."""
        return {
            "on_ack": functools.partial(self.call_soon, message.ack_log_error),
            "on_reject": functools.partial(self.call_soon, message.reject_log_error),
            "app": self.app,
            "hostname": self.hostname,
            "eventer": self.event_dispatcher,
            "connection_errors": self.connection_errors,
        }

    def _defers(self, message: Message) -> bool:
        """Defer ``message`` and return True if only another release can run it."""
        fields, body = message.headers, message.payload
        name: str = fields.get("task") or (body.get("task", "") if isinstance(body, dict) else "")
        reason = deferral.obstacle(self.app, name, message)
        if not reason:
            return False
        if isinstance(body, dict):  # protocol 1
            fields, body = body | fields, ((), {}, body)
        request = Request(
            message,
            # A request needs a task, if only to store that the message has expired.
            task=self.app.tasks.get(name) or self.app.tasks["celery.accumulate"],
            headers=fields,
            body=body,
            decoded=True,
            **self.request_options(message),
        )
        request.defer_ack = self.defer_ack
        request.obstacle = reason
        if request.revoked():
            return True
        if deferral.seconds_left(self.app, message.headers):
            deferral.defer(request, reason)
        else:
            self._dead_letter(message, deferral.IncompatibleCallError(f"no other release came: {reason}"))
        return True

    # 2. Validate. Besides `validation.check`, kombu and Celery report invalid messages through these hooks.

    def on_decode_error(self, message: Message, exc: Exception) -> None:
        """Dead-letter a message that cannot be decoded. Celery would acknowledge it."""
        if self.acks:
            self.acks.track(message)
        self._dead_letter(message, validation.explain(message, exc))

    def on_unknown_message(self, body: Any, message: Message) -> None:
        """Record that the message names no task, then let Celery reject it."""
        self._rejections.write(message, validation.MalformedTaskError("the message names no task"))
        super().on_unknown_message(body, message)

    def on_unknown_task(self, _body: Any, message: Message, exc: Exception) -> None:
        """Dead-letter a message whose task is not registered.

        A separate process (`deadletter_notifier`) later stores the failure, fails chords and calls errbacks.
        """
        self._dead_letter(message, NotRegistered(*exc.args))
        task = message.headers if "task" in message.headers else message.payload
        signals.task_unknown.send(sender=self, message=message, exc=exc, name=task["task"], id=task["id"])

    def on_invalid_task(self, body: Any, message: Message, exc: Exception) -> None:
        """Record why the message is invalid, then let Celery reject it."""
        self._rejections.write(message, exc)
        super().on_invalid_task(body, message, exc)

    # 3. Admit. Celery has built a `Request`, and dropped it if it had expired.

    def admit(self, request: Request) -> None:
        """Queue ``request`` for the pool, through the admission step if a policy applies to its task.

        During a shutdown, the request is set aside to be requeued. A task that was already requeued three
        times starts anyway, because RabbitMQ would dead-letter it at the delivery limit.
        """
        if self.is_stopping() and requeue.may_requeue(request):
            return self._too_late.append(request)
        if self.acks:
            request.defer_ack = self.defer_ack
        for policy in self.admission.policies:
            if request.type in policy.tasks:
                return self.admission.submit(request)
        return self._dispatch(request)

    # 4. Execute. `batches`, `slots` or `error_boundary` runs the task in the pool, inside its `wrappers`.

    def update_strategies(self) -> None:
        """Build each task's message handler and tracer. Celery calls this after every connect."""
        for task in self.app.tasks.values():
            task.Request = apps.with_own(task.Request, Request)
            if isinstance(self.pool, solo.TaskPool):
                task.track_started = True  # a busy solo worker cannot report a running task to a revoker
        super().update_strategies()
        wrappers.install(self.app, self.hostname, in_pool_process=False)

    # 5. Settle. Back in the main process, the outcome decides what happens to the message.

    def settle(self, request: Request, callback: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        """Call a pool ``callback`` of ``request`` (e.g. ``on_success``), then end its delivery if it is over.

        If the callback raises, reject the message.
        """
        is_own = isinstance(request, Request)  # a custom Strategy may build any request
        with request.ending() if is_own else nullcontext(ending.Ending()) as decided:
            try:
                if args and isinstance(args[0], tuple):
                    failed, text, seconds = args[0]
                    request.usage = getattr(args[0], "usage", ending.Usage())
                    if request.type in self.keys.tasks:
                        self.keys.release(request)
                    if failed and revokes.is_outcome(args[0]):
                        request.is_revoked = True
                        return request.revoked()
                    decided.result = None if failed else (text, seconds)
                    if not (is_own or failed or seconds is None):
                        counters.succeeded(request.type, seconds)  # or the node would seem to stand still
                return callback(*args, **options)
            except self.boundary.connection_errors:
                raise
            except BaseException as error:  # a signal receiver may raise anything
                if not isinstance(error, Exception) and failures.is_termination(error):
                    raise
                return self.boundary.abandon(request, error)

    def settle_unparsed(self, deliveries: list[wire.Delivery], totals: fast_path.Totals) -> bool:
        """Acknowledge successful tasks in bulk, without creating a Celery ``Request`` for each message.

        Also report the tasks' metrics and events (``totals``), and return True. If a bulk acknowledgement is
        impossible, as during a shutdown, do nothing and return False. The caller must then acknowledge each
        of the ``deliveries`` separately.
        """
        if not self.acks or self._drain or not self.acks.add(*deliveries):
            return False
        self.fast_path_count += len(deliveries)
        state.all_total_count[0] += len(deliveries)
        state.total_count.update(totals.names)
        for task, (waited, ran) in totals.durations.items():
            counters.ran_once(task, waited, ran)
        for (sender, task), number in totals.senders.items():
            counters.sent_by(sender, task, "started", "succeeded", number=number)
        if totals.events and self.event_dispatcher:
            self.event_dispatcher.task_events.append(totals.events)
            self.on_send_event_buffered()
        return True

    def defer_ack(self, message: Message) -> bool:
        """Buffer the ack of ``message``, to send several in one write. Return whether it was buffered."""
        return bool(self.acks and not self._drain and self.acks.add(message))

    def on_send_event_buffered(self) -> None:
        """Schedule a flush of the buffered task events, so that several events share one message."""
        if self._drain:
            super().on_send_event_buffered()
        elif not self._flush_scheduled:
            self._flush_scheduled = True
            self.call_soon(self.timer.call_after, FLUSH_DELAY, self._flush_scheduled_events)

    def _flush_scheduled_events(self) -> None:
        self._flush_scheduled = False
        self.flush_events()

    def _abandon(self, message: Message, error: Exception) -> None:
        if message.acknowledged:
            logger.critical("error after the message was acknowledged or rejected", exc_info=error)
        elif self.boundary.should_requeue(error):
            logger.critical("message requeued after an error", exc_info=error)
            self._requeue(message)
        else:
            self._dead_letter(message, error)
        self.boundary.forget(message)

    def _requeue(self, message: Message) -> None:
        message.reject_log_error(logger, self.connection_errors, requeue=True)

    def _dead_letter(self, message: Message, error: Exception) -> None:
        self._rejections.write(message, error)
        logger.critical(
            "message dead-lettered: %s: %s (task %r, id %r, content type %r, routing key %r)",
            type(error).__name__,
            error,
            (message.headers or {}).get("task"),
            (message.headers or {}).get("id"),
            message.content_type,
            (message.delivery_info or {}).get("routing_key"),
        )
        message.reject_log_error(logger, self.connection_errors)


class Request(ending.EndingRequest):
    """The request class of every task. It explains time limits and dead processes, and handles revokes.

    A task's custom ``Request`` class becomes a subclass of this one.
    """

    #: Revokes this message only. Celery's list of revoked ids would also discard later uses of the id.
    is_revoked: bool = False
    #: Whether the admission step has yet to decide on this task, which therefore cannot join a batch.
    awaits_admission: bool = False
    #: The signal of `terminate`. The task counts as running until the pool reports its end.
    terminated_by: int | None = None
    #: Whether the task has returned, and `settle.commits` has its result. Its process may run another task.
    has_returned: bool = False
    _revoke_ends_workflow: bool = True
    #: Where the task was at its hard time limit. Set before `on_timeout`, unless a pool process has it.
    stack_at_limit: Sequence[stacks.Line] = ()

    def __init__(self, message: Message, *args: Any, **options: Any) -> None:
        super().__init__(message, *args, **options)
        if DELAY.match(self.delivery_info.get("routing_key") or ""):
            hide_delay(self.delivery_info)
        if custom_properties.HEADER in (message.headers or ()):
            custom_properties.unpack(self.request_dict, message.headers)
        if priority_order.HEADER in (message.headers or ()):
            priority_order.restore(self.request_dict, message.headers)

    def on_failure(self, exc_info: ExceptionInfo, *args: Any, **options: Any) -> Any:
        """Handle an exception of the task. If its pool process has died instead, record how."""
        error = exception_of(exc_info)
        if self.awaits_termination:
            # After any error but `Reject`, the tracer has decided what becomes of the workflow.
            return self._end_terminated(
                ends_workflow=isinstance(error, Reject) or not options.get("return_ok")
            )
        is_lost = isinstance(error, WorkerLostError | Terminated | SystemExit) and self.worker_pid
        if is_lost and not (options.get("return_ok") or was_revoked(self) or was_cancelled(self)):
            self._explain(pool_probes.explain_exit(self.worker_pid, error))
            counters.process_died(self.type, self.id, self.detail)
        return super().on_failure(exc_info, *args, **options)

    def _explain(self, detail: str) -> None:
        self.detail = detail
        logger.warning("Task %s[%s]: %s", self.name, self.id, detail)

    def on_timeout(self, soft: bool, timeout: float) -> None:  # noqa: FBT001 - Celery's signature
        """Fail a task at its hard time limit, unless `server_waits` has a reason to requeue it.

        Also requeue it during a cold shutdown, when Celery would acknowledge it without storing a failure.
        """
        if not soft and (self.awaits_termination or was_revoked(self)):
            self._end_terminated(ends_workflow=True)
            return
        may_requeue = not (soft or self.acknowledged)
        reason = self._reason_to_requeue(timeout) if may_requeue else ""
        if not (soft or self.has_returned):
            probe = pool_probes.probes.get(self.worker_pid)
            lines = probe.read(self.id) if probe else self.stack_at_limit
            stack = stack_text([stacks.described(line) for line in lines]) or "  unknown"
            self._explain(f"Stack at the hard time limit (most recent call last):\n{stack}")
        if not (reason or (may_requeue and state.should_terminate)):
            super().on_timeout(soft, timeout)
            return
        if reason:
            logger.warning(
                "Task %s[%s] is requeued: %s when it reached its hard time limit (%ss);"
                " check clusterkit cluster status",
                *(self.name, self.id, reason, timeout),
            )
        state.task_ready(self)
        with self.ending() as decided:
            decided.error = TimeLimitExceeded(timeout)
            self.reject(requeue=True)

    def _reason_to_requeue(self, limit: float) -> str:
        if self.has_returned or server_waits.was_waiting(self.id, self.time_start or 0, limit):
            return "it was waiting for the broker or the result store"
        if server_waits.is_excused(self.id, self.time_start or 0):
            return "its function had returned, or the result store had delayed its start,"
        return ""

    def revoked(self) -> bool:
        """Discard the task and return True if it is revoked or has expired.

        A message that was deferred until it expired is kept as a dead letter.
        """
        if self.is_revoked and not was_revoked(self):
            logger.info("Discarding revoked task: %s[%s]", self.name, self.id)
            self.announce_revoked()
        if DEFERRED in self.request_dict and not self.acknowledged and self.maybe_expire():
            reason = self.obstacle or "an earlier node could not run it"
            error = deferral.IncompatibleCallError(f"expired while it waited for another release: {reason}")
            # With `ran`, the notifier leaves the state REVOKED that Celery stores below.
            rejections.recorder(self.app, self.hostname).write(self.message, error, ran=True)
            with self.ending():
                self.reject()
                return bool(super().revoked())
        return bool(super().revoked())

    def terminate(self, pool: Any, signal: Any = None) -> None:
        """Tell the pool to stop the task, now or when it starts.

        Celery would report the task as revoked at once, although it may catch the signal or never see it.
        Here that waits until the task has ended. A task that still returns a result has succeeded.
        """
        if self.has_returned:
            return
        if not self.time_start:
            super().terminate(pool, signal)
            return
        self.terminated_by = platforms.signals.signum(signal or "TERM")  # first: the task may end at once
        try:
            pool.terminate_job(self.worker_pid, self.terminated_by)
        except NotImplementedError:
            self.terminated_by = None
            raise

    def cancel(self, pool: Any, signal: Any = None, **options: Any) -> None:
        """Stop the task, because its message returns to the queue.

        A terminated task loses the rest of its grace: the next node reports it as revoked at once.
        """
        if self.has_returned:
            pool = SimpleNamespace(terminate_job=lambda *_: None)
        super().cancel(pool, os_signals.SIGKILL if self.terminated_by else signal, **options)

    @property
    def awaits_termination(self) -> bool:
        """Whether this node has terminated the task, and has yet to report it as revoked."""
        return bool(self.terminated_by and not (was_revoked(self) or was_cancelled(self)))

    def _end_terminated(self, *, ends_workflow: bool) -> None:
        if self.awaits_termination:
            state.task_ready(self)
            self._revoke_ends_workflow = ends_workflow
            self.announce_revoked(self.terminated_by)

    def on_revoked(self, reason: str, announce: Callable[[], None]) -> None:
        """End the task's workflow, once, while a crash would still return the message."""
        with self.ending():
            if self._revoke_ends_workflow:
                self._revoke_ends_workflow = False
                end_workflow(self, reason)
            announce()
