"""The producer and the ``app.amqp`` classes of an app that clusterkit has configured."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, Final

import celery.app.amqp
from amqp.exceptions import AccessRefused
from celery.app.routes import MapRoute
from celery.utils.threads import LocalStack

from clusterkit.runtime.compat import versions
from clusterkit.runtime.compat.amqp import delays
from clusterkit.runtime.compat.amqp.prefetch import TaskConsumer
from clusterkit.runtime.compat.amqp.publishing import BaseAMQP, BaseProducer
from clusterkit.runtime.compat.app import apps, call_path, priority_converter
from clusterkit.runtime.compat.monitoring import announcer
from clusterkit.runtime.compat.results import publish_ids
from clusterkit.runtime.contract import message_size, priority_order
from clusterkit.runtime.contract.calls import CALL_CONTENT_TYPE
from clusterkit.runtime.contract.cluster_file import MAX_MESSAGE_SIZE, ClusterFile
from clusterkit.runtime.contract.headers import FIRST_SENT, SENT, Headers, extended
from clusterkit.runtime.core import server_waits
from clusterkit.runtime.core.config import task_keys
from clusterkit.runtime.core.publish import argsrepr, priorities, refusals, retries, sender, tracing
from clusterkit.runtime.core.publish.deadline import TimedProducer
from clusterkit.runtime.core.publish.routes import Router
from clusterkit.runtime.core.store import write_behind
from clusterkit.runtime.masking import hidden_arguments

# These belong to a thread or greenlet. A context variable would outlive its block in each copy of the
# context, such as that of an asyncio task, whose messages would then never be confirmed or sent.
#: Overrides the producer pool (`frames.captured`).
other_pool: Final[Any] = LocalStack()
#: The group whose members are being sent (`groups.send`).
in_group: Final[Any] = LocalStack()


class Producer(TimedProducer, BaseProducer):
    """clusterkit's producer. ``cluster`` describes the broker, if the app has joined a cluster."""

    #: Whether the connection belongs to a group that is being sent.
    is_borrowed = False

    def __init__(self, *args: Any, cluster: ClusterFile | None = None, **kwargs: Any) -> None:
        self._largest = cluster.max_message_size if cluster else MAX_MESSAGE_SIZE
        super().__init__(*args, is_balanced=bool(cluster and cluster.existing_broker), **kwargs)

    def __exit__(self, *error: Any) -> None:  # noqa: PYI036 - passed on
        """Keep a group's connection open after an error, or the group would resend unconfirmed members."""
        if not self.is_borrowed:
            super().__exit__(*error)

    def publish(self, body: Any, *args: Any, **options: Any) -> Any:
        """Publish ``body`` as `TimedProducer` does, or raise `MessageTooLargeError` and send nothing."""
        with server_waits.request():
            return super().publish(body, *args, **options)

    def publish_once(self, seconds: float, body: Any, *args: Any, **options: Any) -> Any:
        """Also pass ``confirm_timeout``, which `confirms` needs."""
        if versions.HAS_CONFIRM_TIMEOUT:
            options["confirm_timeout"] = seconds
        return super().publish_once(seconds, body, *args, **options)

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
        message_size.check(body, headers.get("task"), self._largest)
        priority = priorities.fitted(priority, self.connection.connection, routing_key)
        return super().send(
            body, priority, content_type, content_encoding, headers, properties, routing_key, *args
        )


class CapturableAMQP(celery.app.amqp.AMQP):
    """The ``app.amqp`` class for an app that is not connected to a clusterkit cluster.

    It publishes as Celery does, except inside `frames.captured`, which collects the messages in a list.
    """

    def Queues(self, queues: Any, *args: Any, **options: Any) -> Any:  # noqa: N802 - Celery's name
        """Return the cluster's queues, if any, in place of `task_queues`, which the app may still change."""
        return super().Queues(self.app.conf.get("clusterkit_queues") or queues, *args, **options)

    def TaskConsumer(self, *args: Any, **options: Any) -> Any:  # noqa: N802 - Celery's name
        """Return a worker's consumer. On a cluster, it also accepts an executor's calls with attachments."""
        consumer = super().TaskConsumer(*args, **options)
        if self.app.conf.get("clusterkit_cluster_file") and "application/json" in (consumer.accept or ()):
            consumer.accept.add(CALL_CONTENT_TYPE)
        return consumer

    @property
    def producer_pool(self) -> Any:
        """Celery's producer pool or, inside a `frames.captured` block, a pool that collects messages."""
        return other_pool.top or super().producer_pool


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
        group = in_group.top
        return other_pool.top or (group if group and group.app is self.app else self.own_producer_pool())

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
        if type(args) in {tuple, list} and type(kwargs or {}) is dict and call_path.has_stock_argsrepr():
            levels = getattr(self.app.conf, "task_repr_maxlevels", 3)
            if options.get("argsrepr") is None:
                options["argsrepr"] = argsrepr.text(args or (), self.argsrepr_maxsize, levels)
            if options.get("kwargsrepr") is None:
                options["kwargsrepr"] = argsrepr.text(kwargs or {}, self.kwargsrepr_maxsize, levels)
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
            send, priority = priority_converter.converting(send, steps), None
        send = announcer.announcing(send, apps.registered_tasks(self.app))

        def send_task_message(producer: Any, name: str, message: Any, **options: Any) -> Any:
            write_behind.flush()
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
            if hasattr(producer, "defer"):  # `aio` does the rest
                return producer.defer(send, name, message, options)
            try:
                with tracing.sending(name, message.headers.get("id", ""), headers):
                    if (group := in_group.top) is not None:
                        return group.send_with(send, self.app, producer, name, message, options)
                    confirm = retries.expect(name, message.properties.get("correlation_id"))
                    sent = send(producer, name, message, **options)
                    confirm()
                    return sent
            except AccessRefused as error:
                raise refusals.explained(error, self.app) from error

        return send_task_message
