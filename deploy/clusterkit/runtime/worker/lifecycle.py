"""Handles a task message in five steps: receive, validate, admit to the pool, execute, ack or reject.

Every message ends in one of three ways: it is acknowledged, requeued or dead-lettered. None may crash the
worker or stay unacknowledged. Celery 5.7 acknowledges a message that it cannot decode, and crashes on some
malformed ones. This module dead-letters both kinds, with the reason in the log and in the result store.

On a prefork worker, most messages of short tasks take the fast path (`execute.fast_path`): a pool process
parses, validates and executes the message, and the main process only acknowledges it.

This code runs for every message, so for speed it checks for rare cases before it calls other modules.
"""

from __future__ import annotations

import functools
import signal as os_signals
import time
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final

from billiard.exceptions import Terminated, WorkerLostError
from celery import bootsteps, signals
from celery.concurrency import prefork, solo
from celery.exceptions import Ignore, NotRegistered, Retry, TimeLimitExceeded
from celery.utils.log import get_logger
from celery.utils.serialization import get_pickled_exception
from celery.utils.time import maybe_make_aware
from celery.worker import state
from kombu.utils.encoding import safe_repr

from clusterkit.runtime.compat.app import apps
from clusterkit.runtime.compat.internals import exception_of
from clusterkit.runtime.compat.monitoring.events import FLUSH_DELAY
from clusterkit.runtime.compat.profiling import pool_probes, stacks
from clusterkit.runtime.compat.results.ignored_results import REPLACED
from clusterkit.runtime.compat.worker import task_log
from clusterkit.runtime.compat.worker.consumer import BaseConsumer
from clusterkit.runtime.compat.worker.request import decoded_body, was_cancelled, was_revoked
from clusterkit.runtime.contract import custom_properties, notices, priority_order, size_limits
from clusterkit.runtime.contract.counters import counters, sender_of
from clusterkit.runtime.contract.failure_record import without_arguments
from clusterkit.runtime.contract.headers import DEFERRED, ORIGIN, REDELIVERED, SENT
from clusterkit.runtime.contract.queues import DELAY, hide_delay, named
from clusterkit.runtime.contract.replies import stack_text
from clusterkit.runtime.core import server_waits
from clusterkit.runtime.core.store import history, rejections
from clusterkit.runtime.worker import wrappers
from clusterkit.runtime.worker.execute import revokes
from clusterkit.runtime.worker.receive import redelivery, validation
from clusterkit.runtime.worker.settle import deferral, failures, requeue
from clusterkit.runtime.worker.settle.failed_tasks import KeptRequest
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

#: Task event -> the state in the task's history.
_STATES: Final = {
    "task-started": "STARTED",
    "task-succeeded": "SUCCESS",
    "task-failed": "FAILURE",
    "task-retried": "RETRY",
    "task-revoked": "REVOKED",
    "task-ignored": "IGNORED",
}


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
            if self.event_dispatcher:
                routing_key = message.delivery_info.get("routing_key")
                self.event_dispatcher.arriving = notices.described(message.headers, routing_key)
            try:
                return self._defers(message) or build_request_and_admit(message)
            except self.boundary.connection_errors:
                raise
            except Exception as error:  # noqa: BLE001 - must affect only this message
                return self._abandon(message, error)

        return on_task_received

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
            on_ack=functools.partial(self.call_soon, message.ack_log_error),
            on_reject=functools.partial(self.call_soon, message.reject_log_error),
            app=self.app,
            hostname=self.hostname,
            eventer=self.event_dispatcher,
            # A request needs a task, if only to store that the message has expired.
            task=self.app.tasks.get(name) or self.app.tasks["celery.accumulate"],
            connection_errors=self.connection_errors,
            headers=fields,
            body=body,
            decoded=True,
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
        """Call a pool ``callback`` of ``request`` (e.g. ``on_success``). If it raises, reject the message."""
        try:
            if args and isinstance(args[0], tuple):
                failed, _, seconds = args[0]
                if request.type in self.keys.tasks:
                    self.keys.release(request)
                if failed and revokes.is_outcome(args[0]):
                    request.is_revoked = True
                    return request.revoked()
                if not failed and seconds is not None:  # None: a duplicate, which did not run
                    counters.succeeded(request.type, seconds)
                    counters.sent_by(sender_of(request.request_dict), request.type, "succeeded")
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
        history.pending.extend(totals.records)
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


class Request(KeptRequest):
    """The request class of every task. It groups acknowledgements and counts task metrics.

    A task's custom ``Request`` class becomes a subclass of this one.
    """

    acknowledged: bool
    #: Revokes this message only. Celery's list of revoked ids would also discard later uses of the id.
    is_revoked: bool = False
    #: Adds the message to the next group of acknowledgements, or returns False.
    defer_ack: Callable[[Message], bool] = staticmethod(lambda _: False)
    #: Whether the admission step has yet to decide on this task, which therefore cannot join a batch.
    awaits_admission: bool = False
    #: Why this node cannot run the message, if only another release can.
    obstacle: str = ""
    _counted: bool = False
    _is_requeued: bool = False
    _revoke_ends_workflow: bool = True
    #: Set once the task's history has a record of this run.
    history_attempt: history.Attempt | None = None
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

    def acknowledge(self) -> None:
        """Acknowledge the message. If possible, buffer the ack, so that several share one socket write."""
        if isinstance(self.current_failure, Ignore):
            self.send_event("task-ignored", replaced=str(self.current_failure) == REPLACED)
        if not self.acknowledged and self.defer_ack(self.message):
            self.acknowledged = True
        else:
            super().acknowledge()

    def reject(self, requeue: bool = False) -> None:  # noqa: FBT001, FBT002 - Celery's signature
        """Requeue or dead-letter the message. When dead-lettering a failed task, record its exception."""
        if not requeue and not self.acknowledged and self.current_failure:
            rejections.recorder(self.app, self.hostname).write(self.message, self.current_failure, ran=True)
        elif requeue and not self.acknowledged and (self._counted or self.current_failure):
            error = safe_repr(self.current_failure) if self.current_failure else ""
            self._count("requeued", error)
            self.record_history("REQUEUED", error)
            self._is_requeued = True
        super().reject(requeue)

    def on_failure(self, exc_info: ExceptionInfo, *args: Any, **options: Any) -> Any:
        """Handle an exception of the task. If its pool process has died instead, record how."""
        error = exception_of(exc_info)
        is_lost = isinstance(error, WorkerLostError | Terminated | SystemExit) and self.worker_pid
        if is_lost and not (options.get("return_ok") or was_revoked(self) or was_cancelled(self)):
            self._explain(pool_probes.explain_exit(self.worker_pid, error))
        return super().on_failure(exc_info, *args, **options)

    def _explain(self, detail: str) -> None:
        self.detail = detail
        logger.warning("Task %s[%s]: %s", self.name, self.id, detail)

    def on_timeout(self, soft: bool, timeout: float) -> None:  # noqa: FBT001 - Celery's signature
        """Fail a task at its hard time limit, unless the cluster's servers have kept it waiting.

        Also requeue it during a cold shutdown, when Celery would acknowledge it without storing a failure.
        """
        may_requeue = not (soft or self.acknowledged)
        was_waiting = may_requeue and server_waits.was_waiting(self.id, self.time_start or 0, timeout)
        if not soft:
            probe = pool_probes.probes.get(self.worker_pid)
            lines = probe.read(self.id) if probe else self.stack_at_limit
            stack = stack_text([stacks.described(line) for line in lines]) or "  unknown"
            self._explain(f"Stack at the hard time limit (most recent call last):\n{stack}")
        if not (was_waiting or (may_requeue and state.should_terminate)):
            super().on_timeout(soft, timeout)
            return
        if was_waiting:
            logger.warning(
                "Task %s[%s] is requeued: it was waiting for the broker or the result store when it reached"
                " its hard time limit (%ss); check clusterkit cluster status",
                *(self.name, self.id, timeout),
            )
        state.task_ready(self)
        self.current_failure = TimeLimitExceeded(timeout)  # for the task's history
        self.reject(requeue=True)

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
            self.reject()
        return bool(super().revoked())

    def terminate(self, pool: Any, signal: Any = None) -> None:
        """Terminate the task. On prefork, SIGUSR1 only raises an exception, so the task reports its end."""
        if signal == os_signals.SIGUSR1 and self.time_start and isinstance(pool, prefork.TaskPool):
            self._revoke_ends_workflow = False
        super().terminate(pool, signal)

    def before_revoked(self, reason: str) -> None:
        """End the task's workflow, once, while a crash would still return the message."""
        if self._revoke_ends_workflow:
            self._revoke_ends_workflow = False
            end_workflow(self, reason)

    def send_event(self, type: str, **fields: Any) -> None:  # noqa: A002 - Celery's name
        """Send a task event. Also count starts, failures and retries in the worker's metrics.

        Celery calls this method even if events are disabled, so the metrics do not depend on that setting.
        """
        if type == "task-started":
            self._count_start()
        elif type == "task-failed":
            self.has_failed = True
            self._count("failed", fields.get("traceback") or fields.get("exception"))
        elif type == "task-retried":
            self._count("retried", fields.get("traceback"))
            counters.retried_from(self.type, named(self.delivery_info) or "")
        if "traceback" in fields:  # Flower keeps these in memory
            fields |= {name: size_limits.shortened(str(fields[name])) for name in ("exception", "traceback")}
        if type in _STATES and (self.history_attempt or "exception" in fields or self._is_notable()):
            # With `acks_on_timeout=False`, prefork reports a failure after it has requeued the message.
            outcome = "REQUEUED" if self._is_requeued else _STATES[type]
            error = self._history_error(fields["exception"]) if "exception" in fields else ""
            self.record_history(outcome, error)
        super().send_event(type, **self._event_fields(type) | fields)

    def described(self) -> dict[str, Any]:
        """Return the fields of the event `task-received`."""
        return notices.described(self.request_dict, self.delivery_info.get("routing_key"))

    def _event_fields(self, kind: str) -> dict[str, Any]:
        """Return what the task history needs in addition to Celery's fields of an event."""
        fields = {"published": self.request_dict.get(SENT)}
        if kind == "task-started":
            fields["timestamp"] = self.time_start  # the main process hears of a start late
        elif kind == "task-retried":
            fields["due"] = self._retry_time()
        elif kind == "task-revoked":  # Celery may have sent no `task-received`
            fields |= self.described()
        elif kind in {"task-failed", "task-rejected"}:
            fields |= {"requeue": self._is_requeued, "detail": self.detail}
        return fields

    def _retry_time(self) -> float | None:
        when = self.current_failure.when if isinstance(self.current_failure, Retry) else None
        if isinstance(when, datetime):
            return float(maybe_make_aware(when, self.app.timezone).timestamp())
        return time.time() + when if isinstance(when, int | float) else None

    def _history_error(self, reported: str) -> str:
        """Return the task's exception. An event may have only billiard's wrapper, or the `Retry`."""
        error = self.current_failure.exc if isinstance(self.current_failure, Retry) else self.current_failure
        if error is None:  # a hard time limit, or a retry without a cause
            return reported.replace("ExceptionWithTraceback", "TimeLimitExceeded")
        return str(safe_repr(get_pickled_exception(error)))

    def _is_notable(self) -> bool:
        """Return whether the task is in a workflow, or has run before, as `fast_path.execute` does."""
        get, embed = self.request_dict.get, decoded_body(self)[2] or {}
        is_repeated = get("retries") or ORIGIN in self.request_dict or self.delivery_info["redelivered"]
        return bool(
            get("group") or is_repeated or DEFERRED in self.request_dict or embed.get("chain") is not None
        )

    def record_history(self, state: str, error: str = "") -> None:
        """Add the ``state`` of this run to the task's history."""
        request = self.request_dict | (decoded_body(self)[2] or {}) | {"id": self.id, "task": self.type}
        self.history_attempt = self.history_attempt or history.Attempt(
            request, self.hostname, self.time_start
        )
        error = "" if error == "None" else error
        history.pending.append(self.history_attempt.record(state, error, self._retry_time(), self.detail))

    def _count(self, outcome: str, error: object) -> None:
        counters.went_wrong(self.type, outcome, size_limits.shortened(without_arguments(str(error or ""))))
        counters.sent_by(sender_of(self.request_dict), self.type, outcome)

    def _count_start(self) -> None:
        if self._counted:  # its batch was cut short, and it is starting again
            return
        self._counted = True
        waited = None
        sent = self.request_dict.get(SENT)
        if sent is not None:
            due = max(sent, self.eta.timestamp()) if self.eta else sent
            waited = max(self.time_start - due, 0.0)  # clocks differ
        counters.started(self.type, waited, redelivered=bool(self.delivery_info["redelivered"]))
        counters.sent_by(sender_of(self.request_dict), self.type, "started")
