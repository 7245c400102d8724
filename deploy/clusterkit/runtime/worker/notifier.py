"""Notify the callers of a task when its message is dead-lettered. One notifier runs on each worker host.

RabbitMQ copies each dead-lettered message to a notification queue. The notifier stores the task's failure,
calls the task's errbacks and fails its chord. Only then does the notifier acknowledge the copy, so a host
failure loses no notification. If the store or the broker refuses a step, the notifier keeps the copy and
tries again. A copy may arrive twice, so the result store records the handled copies.

The rejecting worker could not do this for messages that expire or reach the delivery limit. The notifier is a
process, because a thread could hold a lock while the pool forks.
"""

from __future__ import annotations

import base64
import contextlib
import json
import logging
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass
from typing import Any, Final

import amqp
from amqp.exceptions import AMQPError, NotFound
from celery import Celery, states
from celery.app.task import Context
from celery.exceptions import TaskRevokedError
from kombu import Connection
from kombu.compression import decompress
from kombu.exceptions import OperationalError
from kombu.utils import json as kombu_json
from redis.exceptions import DataError, RedisError

from clusterkit.runtime.compat import internals, registry
from clusterkit.runtime.compat.monitoring import announcer
from clusterkit.runtime.compute.calls import CALL
from clusterkit.runtime.contract import attempts, counters, parameters, x_death
from clusterkit.runtime.contract.custom_properties import HEADER as PROPERTIES
from clusterkit.runtime.contract.headers import ENTRY, FIRST_SENT, SENT
from clusterkit.runtime.contract.node_name import logical
from clusterkit.runtime.core.builtin import errbacks
from clusterkit.runtime.core.store import backend as results
from clusterkit.runtime.core.store import periodic_runs, rejections, settled, task_context
from clusterkit.runtime.errors import DeadLetterError, NotAllowedError
from clusterkit.runtime.masking import masker
from clusterkit.runtime.worker import long_revokes, reconciler
from clusterkit.runtime.worker.receive import validation
from clusterkit.runtime.worker.settle.republish import DeliveredTooOftenError

logger = logging.getLogger(__name__)

#: Notifications are handled in threads, because one may block on a full queue.
_THREADS: Final = 4
_PREFETCH: Final = 5 * _THREADS
#: The AMQP heartbeat in seconds. It bounds how long a lost host keeps its notifications.
_HEARTBEAT: Final = 10
#: Read timeouts in seconds, with and without notifications in progress.
_BUSY, _IDLE = 0.01, 1.0
#: Seconds before reconnecting.
_RETRY_DELAY: Final = 2.0
#: Seconds before a notification is tried again after an error of the result store or the broker.
_REPAIR_DELAY: Final = 5.0
#: Seconds that shutdown waits for notifications in progress.
_SHUTDOWN_TIMEOUT: Final = 5.0
#: Of a body with more bytes than this, only the third part is decoded: the callbacks, chain and chord.
_MAX_DECODED: Final = 2**20
#: The largest body that is passed on to a worker, in bytes. In Base64, it must fit in a message.
_MAX_DELEGATED: Final = 8 * 2**20
#: How Celery starts the third part of a protocol 2 body.
_THIRD_PART: Final = b'{"callbacks": '
#: The message fields that are copied to the request.
_REQUEST_FIELDS: Final = (
    *("root_id", "parent_id", "group", "taskset", "group_index", "retries", "ignore_result"),
    *("stamps", "stamped_headers", "errbacks", "chain", "chord"),
    *("shadow", "argsrepr", "kwargsrepr", SENT, FIRST_SENT, ENTRY, parameters.HEADER),
)
#: The index of the `channel` argument of the executor task (`compute.calls`).
_CHANNEL: Final = 2
#: RabbitMQ's dead-letter reason -> the text that the caller gets.
_REASONS: Final = {
    "rejected": "rejected by the worker",
    "delivery_limit": (
        "delivery limit reached: each time the task raised Reject(requeue=True), lost its process or"
        " connection, or was requeued at its time limit"
    ),
    "expired": "expired while it waited in the queue",
    "maxlen": "queue full",
}


class _Request(Context):
    id: str
    task: str


@dataclass(frozen=True)
class Notification:
    """The details of a dead-lettered task. `times` is how often its message has been dead-lettered so far."""

    request: _Request
    queue: str
    reason: str
    times: int
    fingerprint: str
    """The key of the rejection record that the worker stored."""
    death: settled.Death
    context: task_context.TaskContext

    @classmethod
    def of(cls, message: amqp.Message) -> Notification | None:
        """Parse a dead-lettered message, even a malformed one. Return None if it has no valid task id."""
        headers = message.headers or {}
        payload = _payload(bytes(message.body or b""), headers.get("compression"))
        args, kwargs, fields = _parts(payload)
        fields = {**fields, **headers}
        if validation.FIELDS["id"](fields.get("id")):
            return None
        death = x_death.last_death(headers)
        kept = {name: fields[name] for name in _REQUEST_FIELDS if _is_valid(name, fields.get(name))}
        queue = str(death.get("queue") or "")
        request = _Request(
            kept,
            id=fields["id"],
            task=str(fields.get("task") or "unknown"),
            group=kept.get("group") or kept.get("taskset"),
            args=args,
            kwargs=kwargs,
            delivery_info={"routing_key": queue},
        )
        return cls(
            request,
            queue,
            str(death.get("reason") or ""),
            x_death.times(headers),
            rejections.fingerprint(rejections.as_received(message)),
            settled.Death(request.id, x_death.identity(request.id, headers), x_death.times(headers)),
            task_context.TaskContext.of({**headers, "task": request.task}),
        )

    @property
    def state(self) -> str:
        """The task's final state: REVOKED if the message expired, else FAILURE."""
        return str(states.REVOKED if self.reason == "expired" else states.FAILURE)

    def error(self, rejection: rejections.Rejection | None) -> Exception:
        """Return the exception to store as the result. `rejection` says why a worker rejected the message."""
        why = _REASONS.get(self.reason, self.reason or "for an unknown reason")
        if rejection:
            why = f"{why} {logical(rejection.node)}: {rejection.kind}: {rejection.detail}"
        text = f"{why} (its message is a dead letter of queue {self.queue})"
        return TaskRevokedError(text) if self.reason == "expired" else DeadLetterError(text)


def _is_valid(name: str, value: Any) -> bool:
    return value is not None and not validation.FIELDS[name](value)


def _payload(body: bytes, compression: Any) -> Any:
    """Decode a message body. Arguments that are too large or undecodable are replaced with None."""
    if compression:
        with contextlib.suppress(Exception):
            body = decompress(body, compression)
    if len(body) <= _MAX_DECODED:
        with contextlib.suppress(Exception):
            return kombu_json.loads(body)
    with contextlib.suppress(Exception):
        return [None, None, json.loads(body[body.rindex(_THIRD_PART) :].rstrip()[:-1])]
    return None


def _parts(payload: Any) -> tuple[Any, Any, dict[str, Any]]:
    if isinstance(payload, list) and len(payload) == validation.BODY_PARTS:
        args, kwargs, embed = payload
        return args, kwargs, embed if isinstance(embed, dict) else {}
    if isinstance(payload, dict) and "task" in payload:
        return payload.get("args"), payload.get("kwargs"), payload
    return None, None, {}


class Backend(results.Backend):
    """A result backend that records dead-lettered tasks as failed, without importing the app's code."""

    def call_errbacks(self, request: Any, exc: Exception, traceback: Any) -> None:
        """Ask a worker to call the errbacks of the failed task `request`.

        This process does not import the app's code, so it sends a built-in task to the failed task's queue.
        """
        del traceback
        task_context.send_errbacks(self, request, exc, queue=_current.queue)

    def result_meta(self, *args: Any, **options: Any) -> dict[str, Any]:
        """Return Celery's result metadata, plus the number of times that the task was dead-lettered."""
        return {**super().result_meta(*args, **options), settled.MARK: _current.times}

    def store_failure(self, notification: Notification, error: Exception) -> bool:
        """Store the task's failure. Return False if the task has already finished or been republished."""
        request, state = notification.request, notification.state
        meta = self.result_meta(self.encode_result(error, state), state, None, request)
        value = self.encode({**meta, "task_id": request.id})
        key, expires = self.get_key_for_task(request.id), self.expires_of(state)
        if not settled.store_outcome(self.client, notification.death, value, expires):
            return False
        # Write the same value again to wait for a replica, as for any other result.
        self.ensure(self.write_and_publish, (key, value, expires, channel_of(request)))
        return True


def channel_of(request: _Request) -> str | None:
    """Return the Redis channel on which a `ClusterExecutor` awaits the result, or None for other tasks."""
    args = request.args
    if request.task != CALL or not isinstance(args, list) or len(args) <= _CHANNEL:
        return None
    channel = args[_CHANNEL]  # the store's ACL would refuse any other prefix, at every attempt
    return channel if isinstance(channel, str) and channel.startswith("celery-task-meta-") else None


def _is_json(message: amqp.Message) -> bool:
    return bool(message.properties.get("content_type") == "application/json")


def _needs_app(app: Celery, request: _Request, message: amqp.Message) -> bool:
    """Return whether reporting a dead-lettered task needs the app's own result backend or serializer."""
    cluster = app.conf.clusterkit_cluster_file
    if request.task.startswith("clusterkit."):  # or a dead-lettered ERRBACKS task would cause another
        return False
    return bool(cluster.app_backend or (cluster.serializers and not _is_json(message)))


def _delegate(app: Celery, notification: Notification, message: amqp.Message, error: Exception) -> None:
    """Send a task that makes a worker record a dead-lettered task as failed.

    Unlike this process, a worker has the app's own result backend and serializers.
    """
    names = (*task_context.FIELDS, "chain", "chord", "group_index", "ignore_result")
    fields: dict[str, object] = {name: notification.request.get(name) for name in names} | {
        "delivery_info": {}
    }
    details = _details(notification, message, with_body=not _is_json(message))
    arguments = (fields, app.backend.prepare_exception(error), details)
    task_context.send_stand_in(app, notification.context, arguments, queue=notification.queue)


def _has_run_out_of_deliveries(notification: Notification, rejection: rejections.Rejection | None) -> bool:
    """Return whether a task of the app was redelivered too often, by the broker's count or a worker's."""
    by_worker = bool(rejection and rejection.kind == DeliveredTooOftenError.__name__)
    is_builtin = notification.request.task.startswith("clusterkit.")
    return (notification.reason == "delivery_limit" or by_worker) and not is_builtin


def _signal_failure(app: Celery, notification: Notification, message: amqp.Message, error: Exception) -> None:
    """Make a worker send `task_failure`, which Celery omits for each delivery that it requeues."""
    fields: dict[str, object] = {name: notification.request.get(name) for name in task_context.FIELDS}
    # This process cannot decode every argument, so the worker takes them from the body.
    fields |= {"args": None, "kwargs": None, "errbacks": [], "delivery_info": {}}
    fields[errbacks.SIGNAL] = _details(notification, message, with_body=True)
    arguments = (fields, app.backend.prepare_exception(error))
    task_context.send_stand_in(app, notification.context, arguments, queue=notification.queue)


def _details(notification: Notification, message: amqp.Message, *, with_body: bool) -> dict[str, Any]:
    """Return the description of a dead-lettered ``message`` that `errbacks` takes."""
    body, headers = bytes(message.body or b""), message.headers or {}
    custom = headers.get(PROPERTIES) if _is_valid(PROPERTIES, headers.get(PROPERTIES)) else None
    return {
        "state": notification.state,
        "body": base64.b64encode(body).decode() if with_body and len(body) <= _MAX_DELEGATED else "",
        "headers": {"compression": headers.get("compression"), PROPERTIES: custom},
        **{name: message.properties.get(name) for name in ("content_type", "content_encoding")},
    }


class _Current(threading.local):
    """The current thread's dead-lettered task: its original queue, and how often it was dead-lettered."""

    queue = ""
    times = 1


_current = _Current()


@contextlib.contextmanager
def _bookkeeping() -> Iterator[None]:
    """Only log a store error. The callers are notified, and another attempt could call the errbacks again."""
    try:
        yield
    except RedisError:
        logger.exception("cannot record that a dead letter was reported")


class Notifier:
    """Reports dead-lettered tasks as failed. Thread-safe. `node` is the hostname in its Celery events."""

    def __init__(self, app: Celery, node: str) -> None:
        self._app, self._node = app, node

    def notify(self, message: amqp.Message) -> None:
        """Notify the callers of a dead-lettered task, and increment the dead-letter counter."""
        self._notify(message)
        death = x_death.last_death(message.headers or {})
        with _bookkeeping():
            self._app.backend.client.incrby(f"{counters.DIED}{death.get('queue')}:{death.get('reason')}", 1)

    def _notify(self, message: amqp.Message) -> None:
        notification = Notification.of(message)
        if notification is None:
            return
        scope = task_context.Scope(notification.context, notification.request, is_restored=False)
        with task_context.entered(scope):
            self._end(notification, message)

    def _end(self, notification: Notification, message: amqp.Message) -> None:
        request, backend = notification.request, self._app.backend
        request.hostname = self._node
        _current.queue, _current.times = notification.queue, notification.times
        if settled.is_settled(backend.client, notification.death):
            return
        rejection = None
        if notification.reason == "rejected":
            fingerprint = notification.fingerprint
            rejection = rejections.read(backend.client, [fingerprint]).get(fingerprint)
        error = notification.error(rejection)
        if rejection and rejection.ran:
            pass  # the worker already reported the failure, even if the task ignores its result
        elif (request.ignore_result and request.task != CALL) or backend.store_failure(notification, error):
            if _needs_app(self._app, request, message):
                _delegate(self._app, notification, message, error)
            else:
                internals.fail_dependents(backend, request, error, notification.state)
            if _has_run_out_of_deliveries(notification, rejection):
                _signal_failure(self._app, notification, message, error)
            self._report(notification, error, rejection)
            logger.info("task %s[%s]: %s", request.task, request.id, error)
        else:
            if request.chord and not _needs_app(self._app, request, message):
                # An earlier delivery has stored an outcome, but may have died before it was counted.
                backend.on_chord_part_return(request, notification.state, error)
            if _has_failed_before(backend.client, notification.death):
                self._report(notification, error, rejection)
        with _bookkeeping():
            settled.settle(backend.client, notification.death)

    def _report(
        self, notification: Notification, error: Exception, rejection: rejections.Rejection | None
    ) -> None:
        """Report the attempt of a delivery that no worker has ended."""
        request = notification.request
        body = request.args, request.kwargs
        text = masker.masked(repr(error), masker.secrets(request, body), first=attempts.LONGEST_VALUE)
        attempt = attempts.Attempt(
            attempts.State(notification.state),
            node=rejection.node if rejection else "",
            retries=request.retries,
            sent=request.get(SENT),
            error=text,
            dead=True,
            links=attempts.links_of(vars(request), vars(request)),
        )
        fields = (
            masker.described(vars(request), notification.queue, body)
            | attempt.to_event()
            | {"hostname": self._node}
        )
        if notification.state == states.REVOKED:
            kind = "task-revoked"
            fields |= {"terminated": False, "signum": None, "expired": True}
        else:
            kind = "task-failed"
            fields |= {"exception": text, "traceback": ""}
        announcer.send(self._app.pool.connection, kind, request.id, fields)
        periodic_runs.note(vars(request), attempt.state)
        periodic_runs.flush(self._app.backend.client)


def _has_failed_before(store: Any, death: settled.Death) -> bool:
    """Return whether an earlier delivery stored a failure, as at each time limit of a requeued task."""
    stored = settled.result(store, death.task_id)
    has_failed = stored and settled.decode(stored).get("status") == states.FAILURE
    return bool(has_failed) and not settled.is_settled(store, death)


@dataclass(frozen=True, eq=False)
class InProgress:
    """A dead-lettered message that a thread is still handling, and that is not yet acknowledged."""

    message: amqp.Message
    future: Future[None]
    is_only_copy: bool
    """Whether the dead-letter queue was missing, so that this may be the message's only copy."""


class Consumer:
    """Consumes copies of dead-lettered messages and passes each to `notifier`, until `stop` is set."""

    def __init__(self, app: Celery, notifier: Notifier, stop: threading.Event) -> None:
        self._app = app
        self._notifier, self._stop = notifier, stop
        self._threads = ThreadPoolExecutor(_THREADS)
        self._arrived: list[amqp.Message] = []
        self._held: list[InProgress] = []
        #: Unacknowledged messages, each after the monotonic time of its next attempt. Requeueing them instead
        #: would use up their delivery limit within minutes.
        self._postponed: deque[tuple[float, amqp.Message]] = deque()

    def run(self) -> None:
        """Consume until stopped, reconnecting after connection errors."""
        while not self._stop.is_set():
            connection = self._app.connection_for_read(heartbeat=_HEARTBEAT)
            try:
                connection.ensure_connection(
                    max_retries=len(connection.alt) or 1, interval_start=0, reraise_as_library_errors=False
                )
                self._serve(connection)
            except (OSError, AMQPError, OperationalError) as error:
                logger.warning("cannot consume dead letters: %r; retrying in %d s", error, _RETRY_DELAY)
                self._stop.wait(_RETRY_DELAY)
            finally:
                connection.collect()
                self._forget()

    def _forget(self) -> None:
        """Discard the messages that were received but not yet acknowledged. The broker redelivers them."""
        for held in self._held:
            held.future.cancel()
        self._held.clear()
        self._postponed.clear()
        self._arrived.clear()

    def _serve(self, connection: Connection) -> None:
        channel: Any = connection.channel()
        channel.auto_decode = False
        channel.basic_qos(0, _PREFETCH, False)  # noqa: FBT003 - a_global is positional
        channel.basic_consume(x_death.NOTIFICATIONS, callback=self._arrived.append)
        while not self._stop.is_set():
            with contextlib.suppress(TimeoutError):
                connection.drain_events(timeout=_BUSY if self._held else _IDLE)
            connection.heartbeat_check()
            self._dispatch(connection)
            self._settle(channel)
        wait((held.future for held in self._held), _SHUTDOWN_TIMEOUT)
        self._settle(channel)

    def _dispatch(self, connection: Connection) -> None:
        while self._postponed and self._postponed[0][0] <= time.monotonic():
            self._arrived.append(self._postponed.popleft()[1])
        arrived = self._arrived.copy()
        if not arrived:
            return
        self._arrived.clear()
        is_missing = not _dead_letter_queue_exists(connection)
        if is_missing:
            logger.error("the queue %s is missing: clusterkit up declares it", x_death.DEAD_LETTERS)
        self._held += [
            InProgress(message, self._threads.submit(self._notifier.notify, message), is_missing)
            for message in arrived
        ]

    def _settle(self, channel: Any) -> None:
        for held in [message for message in self._held if message.future.done()]:
            self._held.remove(held)
            error = held.future.exception()
            if is_repairable(error):
                logger.error(
                    "cannot notify the caller of dead-lettered task %s: %r; retrying in %d s",
                    (held.message.headers or {}).get("id"),
                    error,
                    _REPAIR_DELAY,
                )
                self._postponed.append((time.monotonic() + _REPAIR_DELAY, held.message))
                continue
            if error:
                logger.error("cannot notify the caller of a dead letter", exc_info=error)
            if held.is_only_copy:  # the broker keeps it until the dead-letter queue exists again
                channel.basic_reject(held.message.delivery_tag, requeue=False)
            else:
                channel.basic_ack(held.message.delivery_tag)


def is_repairable(error: BaseException | None) -> bool:
    """Return whether a server caused ``error``. An invalid value in the message would fail forever."""
    if isinstance(error, RedisError):
        return not (isinstance(error, DataError) or "value is not" in str(error))
    return isinstance(error, NotAllowedError | OperationalError | OSError)


def _dead_letter_queue_exists(connection: Connection) -> bool:
    channel = connection.channel()
    try:
        channel.queue_declare(x_death.DEAD_LETTERS, passive=True)
    except NotFound:
        return False
    channel.close()
    return True


def _exit_with_worker(stop: threading.Event) -> None:
    """Block until the worker exits and thus closes standard input, then set `stop` and exit."""
    with contextlib.suppress(OSError):
        while os.read(0, 1):
            pass
    stop.set()
    threading.Event().wait(2 * _SHUTDOWN_TIMEOUT)
    os._exit(0)


def main(app: Celery, node: str, settings: str) -> None:
    """Report dead-lettered tasks and reconcile chords, until the main process of the worker `node` exits.

    This process does not import the user's app: ``app`` has none of its tasks, and ``settings`` is its
    `expiry_settings` as JSON.
    """
    logging.basicConfig(
        level=logging.INFO, format="[%(asctime)s: %(levelname)s/notifier] %(message)s", stream=sys.stderr
    )
    logging.getLogger("celery").setLevel(logging.WARNING)
    registry.apply(registry.Role.DEAD_LETTER_READER)
    app.conf["result_backend"] = app.conf.result_backend.replace(results.__name__, __name__, 1)
    app.conf.update(json.loads(settings))
    stop = threading.Event()
    threading.Thread(target=_exit_with_worker, args=(stop,), daemon=True).start()
    threading.Thread(target=lambda: reconciler.run(app.backend, stop), daemon=True).start()
    threading.Thread(target=long_revokes.run, args=(app, stop), daemon=True).start()
    Consumer(app, Notifier(app, node), stop).run()
    announcer.finish()
    os._exit(0)  # threads may be blocked on an unreachable store or broker
