"""A producer whose publish is either confirmed or fails within a deadline.

While a memory or disk alarm blocks publishers, py-amqp waits forever for a confirm or a clean close (celery
#5410). ``confirm_timeout`` and ``read_timeout`` do not help, because kombu then retries. This producer does
its own retries, and drops the connection after an error. Otherwise py-amqp would mistake a late confirm for
the confirm of the next message, which the broker may never have received.
"""

from __future__ import annotations

import functools
import math
import time
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final

import celery.app.amqp
from amqp.exceptions import AccessRefused, MessageNacked
from celery.app.routes import MapRoute
from celery.utils.log import get_logger
from kombu.exceptions import EncodeError

from clusterkit.runtime.compat.amqp import delays
from clusterkit.runtime.compat.amqp.prefetch import TaskConsumer
from clusterkit.runtime.compat.amqp.publishing import BaseAMQP, BaseProducer
from clusterkit.runtime.compat.app import apps
from clusterkit.runtime.compat.monitoring import announcer
from clusterkit.runtime.contract import hidden_arguments, priority_order, publish_ids, size_limits
from clusterkit.runtime.contract.cluster_file import MAX_MESSAGE_SIZE
from clusterkit.runtime.contract.headers import ENTRY, FIRST_SENT, SENT, Headers, extended
from clusterkit.runtime.core import causes, server_waits
from clusterkit.runtime.core.config import task_keys
from clusterkit.runtime.core.publish import argsrepr, connecting, priorities, refusals, sender, tracing
from clusterkit.runtime.core.publish.routes import Router
from clusterkit.runtime.errors import PublishTimeoutError

if TYPE_CHECKING:
    from collections.abc import Callable

    from clusterkit.runtime.contract.cluster_file import ClusterFile

logger = get_logger(__name__)

#: In seconds.
RETRY_INTERVAL = 0.5
_LOG_INTERVAL: Final = 10.0
#: Seconds without a confirm before another broker node is tried. The limit is MAX_NODE_TIMEOUT until a
#: connection is lost, because the node may just be busy. Then it starts at NODE_TIMEOUT and grows:
#: queues elect a new leader within 7 to 9 s (RabbitMQ 4.0 to 4.3), which a connection made before may miss.
#: The broker nacks what it cannot confirm within 37 s.
NODE_TIMEOUT, NODE_TIMEOUT_FACTOR, MAX_NODE_TIMEOUT = 4.0, 1.5, 60.0
#: Stands in for "no timeout". With TLS, py-amqp would use the 4 s connect timeout instead (py-amqp #474),
#: and the message would be resent every 4 s while the broker is unresponsive.
_LONGEST_WAIT: Final = 86_400.0
#: Overrides the producer pool in the current context (`frames.captured`).
other_pool: Final[ContextVar[Any]] = ContextVar("other_pool", default=None)
#: The group whose members are being sent in the current context (`groups.send`).
in_group: Final[ContextVar[Any]] = ContextVar("in_group", default=None)


class Producer(BaseProducer):
    """A kombu producer with a ``deadline`` in seconds for each publish; None waits forever.

    ``cluster`` describes the broker, if the app has joined a cluster.
    """

    #: Whether the connection belongs to a group that is being sent.
    is_borrowed = False

    def __init__(
        self, *args: Any, deadline: float | None = None, cluster: ClusterFile | None = None, **kwargs: Any
    ) -> None:
        self.deadline, self._cluster = deadline, cluster
        self._largest = cluster.max_message_size if cluster else MAX_MESSAGE_SIZE
        self._may_be_cut = bool(cluster and cluster.existing_broker)
        #: Why the latest attempts to connect have failed, and when that was logged.
        self._refusal: Exception | None = None
        self._logged_at = 0.0
        super().__init__(*args, **kwargs)

    def __exit__(self, *error: Any) -> None:  # noqa: PYI036 - passed on
        """Keep a group's connection open after an error, or the group would resend unconfirmed members."""
        if not self.is_borrowed:
            super().__exit__(*error)

    def publish(self, body: Any, *args: Any, **options: Any) -> Any:
        """Publish ``body``. The option ``timeout`` (seconds) overrides the deadline for this call.

        Raises:
            PublishTimeoutError: no confirm arrived in time. The broker may still have the message.
            MessageTooLargeError: the message exceeds the broker's limit. Nothing was sent.
            amqp.exceptions.ChannelError: the queue or exchange does not exist.
        """
        if options.get("expiration") is not None and ENTRY in (options.get("headers") or ()):
            # The broker would keep each expired periodic run as a dead letter, although the next run
            # replaces it. A worker discards it, because it has the header `expires`.
            del options["expiration"]
        with server_waits.request():
            return self._publish_until_confirmed(body, args, options)

    def _publish_until_confirmed(self, body: Any, args: tuple[Any, ...], options: dict[str, Any]) -> Any:
        retry = options.pop("retry", False)
        options.pop("retry_policy", None)
        options.pop("confirm_timeout", None)
        seconds = options.pop("timeout", None) or self.deadline
        give_up_at = math.inf if seconds is None else time.monotonic() + seconds
        others = connecting.has_other_nodes(self.connection, self._cluster)
        node_timeout, next_timeout = MAX_NODE_TIMEOUT if others else math.inf, NODE_TIMEOUT
        self._refusal, was_connected = None, False
        while True:
            now = time.monotonic()
            left = max(min(give_up_at - now, _LONGEST_WAIT), 0.01)
            try:
                self._connect(left)
                was_connected = True
                with connecting.until(self.connection, now + left, node_timeout):
                    return super().publish(body, *args, timeout=left, confirm_timeout=left, **options)
            except EncodeError:  # nothing was sent
                raise
            except MessageNacked as error:  # a full queue: the connection is fine
                problem: Exception = error
            except self.connection.recoverable_connection_errors as error:
                problem = error
                self._drop_connection()
                if isinstance(error, TimeoutError):  # this node may be cut off from the others
                    self.connection.maybe_switch_next()
                if others and seconds is not None:  # without a deadline, keep the long timeout
                    node_timeout = next_timeout
                    next_timeout = min(next_timeout * NODE_TIMEOUT_FACTOR, MAX_NODE_TIMEOUT)
            except BaseException:
                self._drop_connection()
                raise
            if isinstance(problem, connecting.TurnedAwayError) and "ticket" in (options.get("headers") or ()):
                retry = False  # a control command's reply must not block a worker that can still consume
            if not retry or time.monotonic() + RETRY_INTERVAL >= give_up_at:
                refusal = None if was_connected else self._refusal
                of_task = "task" in (options.get("headers") or ())
                raise _timeout_error(problem, refusal, seconds, of_task=of_task) from problem
            time.sleep(RETRY_INTERVAL)

    def send(  # noqa: PLR0913, PLR0917 - kombu's signature
        self,
        body: Any,
        priority: int | None,
        content_type: str,
        content_encoding: str,
        headers: Any,
        properties: Any,
        routing_key: str,
        *args: Any,
    ) -> Any:
        """Send a serialized message, or raise `MessageTooLargeError` if it exceeds the size limit.

        A delayed message loses its ``priority`` on RabbitMQ versions where that would hold up other messages.
        """
        size_limits.check(body, headers.get("task"), self._largest)
        priority = priorities.fitted(priority, self.connection.connection, routing_key)
        return super().send(
            body, priority, content_type, content_encoding, headers, properties, routing_key, *args
        )

    def _connect(self, seconds: float) -> None:
        # Nothing has been sent yet, so this is safe for a publish without retries too.
        if (
            self._may_be_cut
            and self.connection.connected
            and connecting.was_closed_while_idle(self.connection)
        ):
            self._drop_connection()
        if not self.connection.connected:
            # Tries each broker node once; `publish` retries.
            try:
                connecting.connect(self.connection, seconds)
            except OSError as error:
                self._record(error)
                raise
            self.revive(self.connection)

    def _record(self, error: OSError) -> None:
        now = time.monotonic()
        if self._refusal is None:
            self._logged_at = now
        if causes.of(self._refusal) != causes.CERTIFICATE:  # the last attempt may be too short to tell
            self._refusal = error
        # Without a deadline, the caller would block and log nothing.
        if now - self._logged_at >= _LOG_INTERVAL and self.deadline is None:
            self._logged_at = now
            logger.warning("cannot connect to the broker to publish: %s", causes.explained(error))

    def _drop_connection(self) -> None:
        self.connection.collect()
        self.revive(self.connection)


def _timeout_error(
    problem: Exception, refusal: Exception | None, seconds: float | None, *, of_task: bool
) -> PublishTimeoutError:
    """Return the error of a publish. ``refusal`` is why it never had a connection, if so."""
    next_step = "run clusterkit cluster status to check for alarms and full queues"
    if refusal is None:
        return PublishTimeoutError(_describe(problem, seconds, of_task=of_task), next_step=next_step)
    is_certificate = causes.of(refusal) == causes.CERTIFICATE
    return PublishTimeoutError(
        f"the broker cannot be reached: {causes.explained(refusal)}",
        next_step="export this program's files again" if is_certificate else "run clusterkit cluster status",
    )


def _describe(problem: Exception, seconds: float | None, *, of_task: bool) -> str:
    if isinstance(problem, MessageNacked):
        return "the broker refused the message: the queue is full"
    if isinstance(problem, TimeoutError) and seconds is not None:
        return (
            f"the broker did not confirm the message within {seconds:g} s: an alarm is blocking publishers,"
            f" or the broker cannot be reached{'; the task may still run' if of_task else ''}"
        )
    return f"the broker cannot be reached: {problem}"


class CapturableAMQP(celery.app.amqp.AMQP):
    """The ``app.amqp`` class for an app that is not connected to a clusterkit cluster.

    It publishes as Celery does, except inside `frames.captured`, which collects the messages in a list.
    """

    def Queues(self, queues: Any, *args: Any, **options: Any) -> Any:  # noqa: N802 - Celery's name
        """Return the cluster's queues, if any, in place of `task_queues`, which the app may still change."""
        return super().Queues(self.app.conf.get("clusterkit_queues") or queues, *args, **options)

    @property
    def producer_pool(self) -> Any:
        """Celery's producer pool or, inside a `frames.captured` block, a pool that collects messages."""
        return other_pool.get() or super().producer_pool


class _MandatoryRouter(Router):
    def route(self, *args: Any, **options: Any) -> Any:
        return {**super().route(*args, **options), "mandatory": True}


class DegradedAMQP(CapturableAMQP):
    """``app.amqp`` for an untested Celery version: Celery's own producer, with the cluster's routing."""

    def Router(self, queues: Any = None, create_missing: Any = None) -> Router:  # noqa: N802 - Celery's name
        """Return a router that sets ``mandatory``, so that the broker returns an unroutable message."""
        return _MandatoryRouter(self.routes, queues or self.queues, create_missing, app=self.app)


class AMQP(CapturableAMQP, BaseAMQP):
    """``app.amqp`` on a cluster, with clusterkit's producer, consumer and router."""

    Consumer = TaskConsumer

    @property
    def Producer(self) -> Callable[..., Producer]:  # noqa: N802 - Celery's name; beat calls it
        """A factory for producers that use the app's ``clusterkit_publish_deadline`` as their timeout."""
        setting = self.app.conf.get
        return functools.partial(
            Producer,
            deadline=setting("clusterkit_publish_deadline"),
            cluster=setting("clusterkit_cluster_file"),
        )

    @property
    def producer_pool(self) -> Any:
        """The app's producer pool, or its substitute inside `frames.captured` or while a group is sent."""
        group = in_group.get()
        return other_pool.get() or (group if group and group.app is self.app else self.own_producer_pool())

    def Router(self, queues: Any = None, create_missing: Any = None) -> Router:  # noqa: N802 - Celery's name
        """Return a task router that resolves every route to a queue name."""
        missing = self.app.either("task_create_missing_queues", create_missing)
        return Router(self.routes, queues or self.queues, missing, app=self.app)

    def as_task_v2(
        self, task_id: str, name: str, args: Any = None, kwargs: Any = None, *more: Any, **options: Any
    ) -> Any:
        """Build a task message as Celery does, but compute ``argsrepr`` and ``kwargsrepr`` faster.

        If the caller used these headers to hide sensitive arguments, a retry keeps the arguments hidden.

        Raises:
            BadInputError: the message is a ``map`` of a task with a limit.
        """
        running = self.app.current_task
        # In a worker, this may be a chain's next step. It must be sent, so that it fails with the reason.
        if name in task_keys.MAPS and running is None:
            task_keys.check_map(self.app.tasks, kwargs or {})
        if running is not None and running.request.id == task_id:  # a retry: keep hiding the arguments
            for field in ("args", "kwargs"):
                if options.get(f"{field}repr") is None:
                    options[f"{field}repr"] = hidden_arguments.text(self.app, running.request, field)
        if options.get("argsrepr") is None:
            options["argsrepr"] = argsrepr.plain(args or (), self.argsrepr_maxsize)
        if options.get("kwargsrepr") is None:
            options["kwargsrepr"] = argsrepr.plain(kwargs or {}, self.kwargsrepr_maxsize)
        return super().as_task_v2(task_id, name, args, kwargs, *more, **options)

    def flush_routes(self) -> None:
        """Reload ``task_routes``. A task without a route gets the queue that it has in the deployed app."""
        super().flush_routes()
        cluster: ClusterFile | None = self.app.conf.get("clusterkit_cluster_file")
        if cluster:
            release = {name: {"queue": queue} for name, queue in cluster.tasks.items() if queue}
            self.append_route(MapRoute(release))

    def wrap_task_sender(self, send: Callable[..., Any]) -> Callable[..., Any]:
        """Return a wrapper for ``send``, Celery's function that publishes a task message.

        The wrapper adds headers for the publish time, the sender and tracing. Unless the caller sets these
        options, it also passes ``mandatory=True``, and the app's ``task_default_priority`` as ``priority``.
        With `priority_order: redis`, it converts the priority instead.
        """
        priority, release = self.app.conf.task_default_priority, sender.own_release(self.app)
        cluster: ClusterFile | None = self.app.conf.get("clusterkit_cluster_file")
        if cluster and cluster.priority_order == "redis":
            steps = priority_order.steps_of(apps.own(self.app).broker_transport_options)
            send, priority = priority_order.converting(send, steps), None
        send = announcer.announcing(send, apps.registered_tasks(self.app))

        def send_task_message(producer: Any, name: str, message: Any, **options: Any) -> Any:
            # Without `mandatory`, the broker also confirms a message that no queue receives.
            if options.get("mandatory") is None:  # Celery passes None if the call names a queue
                options["mandatory"] = True
            # `send_task` would use priority 0, which waits behind all other tasks from RabbitMQ 4.3 on.
            options.setdefault("priority", priority)
            # A retry carries the headers of the previous message; replace its publish time.
            carried = options.get("headers") or {}
            own: Headers = {SENT: publish_ids.publish_time(carried)}
            if SENT in carried:
                own[FIRST_SENT] = publish_ids.called_at(carried)
            headers = options["headers"] = extended(carried, own)
            sender.describe(self.app, release, name, message, headers)
            delays.round_up(self.app, message, options)
            try:
                with tracing.sending(name, message.headers.get("id", ""), headers):
                    if (group := in_group.get()) is not None:
                        return group.send_with(send, self.app, producer, name, message, options)
                    return send(producer, name, message, **options)
            except AccessRefused as error:
                raise refusals.explained(error, self.app) from error

        return send_task_message
