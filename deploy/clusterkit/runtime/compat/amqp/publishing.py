"""Base classes that expose the private publishing hooks of kombu and Celery under public names."""

from __future__ import annotations

import functools
import os
import weakref
from collections.abc import Callable
from typing import Any

import celery.app.amqp
import kombu
import kombu.pools
from celery import Celery
from kombu.utils.functional import ChannelPromise

from clusterkit.runtime.compat.amqp import confirms
from clusterkit.runtime.contract import custom_properties, header_times
from clusterkit.runtime.contract.headers import ENTRY


class BaseProducer(kombu.Producer):
    """A kombu producer whose subclasses can intercept each publish by overriding `send`.

    It also saves the time that kombu spends on copying ``Exchange`` and ``Queue`` objects for each publish.
    """

    #: Whether the connection belongs to the app's pool, and so leads to the app's broker.
    is_pooled = False
    #: The copy of ``exchange`` that kombu has made for this producer.
    _own_exchange: Any = None

    def revive(self, channel: Any) -> None:
        """Switch to a channel or a connection. The producer pool calls this before every publish."""
        if self.exchange is self._own_exchange and isinstance(channel, kombu.Connection):
            self.__connection__ = channel
            self._channel = ChannelPromise(
                lambda: (channel.connected and channel._default_channel) or channel.default_channel
            )
            self.exchange.revive(self._channel)
        else:
            super().revive(channel)
            self._own_exchange = self.exchange if self.exchange.is_bound else None

    def maybe_declare(self, entity: Any, *args: Any, **options: Any) -> Any:
        """Declare a queue or exchange, unless it is already declared on this connection.

        kombu makes the same check, but only after a needless copy of ``entity``.
        """
        connection = entity and entity.can_cache_declaration and getattr(self.channel, "connection", None)
        if connection and hash(entity) in connection.client.declared_entities:
            return False
        return super().maybe_declare(entity, *args, **options)

    def publish(self, body: Any, *args: Any, **options: Any) -> Any:
        """Publish ``body``. A periodic run gets no AMQP expiration."""
        if options.get("expiration") is not None and ENTRY in (options.get("headers") or ()):
            # The broker would keep each expired periodic run as a dead letter, although the next run
            # replaces it. A worker discards it, because it has the header `expires`.
            del options["expiration"]
        return super().publish(body, *args, **options)

    def _publish(self, *args: Any) -> Any:
        # The arguments are the body, priority, content type, content encoding, headers, properties, ...
        if "correlation_id" not in args[5]:  # not a task
            return self.send(*args)
        return self.send(*args[:4], *custom_properties.pack(header_times.pack(args[4]), args[5]), *args[6:])

    def send(self, *args: Any) -> Any:
        """Send a serialized message. Takes the positional arguments of kombu's ``Producer._publish``."""
        confirms.speed_up(self.channel)
        return super()._publish(*args)


class Pool(kombu.pools.ProducerPool):
    """An app's producers in one process, and what its concurrent calls share (`core.publish.sharing`)."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.pid = os.getpid()
        #: One object for each ``send_task`` in progress.
        self.calls: set[object] = set()
        self.lines: dict[Any, Any] = {}
        self.repeats: dict[Any, Any] = {}

    def is_in_use(self) -> bool:
        """Return whether any producer is acquired."""
        return bool(self._dirty)


def patch_send_task() -> None:
    """Pass each ``send_task`` through the app's ``clusterkit_send_task``, which may choose its producer."""
    send = celery.Celery.send_task

    @functools.wraps(send)
    def send_task(app: Celery, /, *args: Any, **options: Any) -> Any:
        choose = vars(app).get("clusterkit_send_task")
        return choose(send, app, args, options) if choose else send(app, *args, **options)

    vars(send_task)["clusterkit_wraps"] = send
    celery.Celery.send_task = send_task


class BaseAMQP(celery.app.amqp.AMQP):
    """A base class for ``app.amqp`` with public hooks for the producer pool, routes and task sending."""

    _rtable: Any
    _producer_pool: Any

    def __init__(self, app: Celery) -> None:
        super().__init__(app)
        _instances.add(self)

    def own_producer_pool(self) -> Any:
        """Return a producer pool for this app alone. kombu's default pool is shared between apps."""
        if type(self._producer_pool) is Pool and self._producer_pool.pid != os.getpid():
            self._forget_connections()  # uWSGI forks without Python's hooks
        if self._producer_pool is None:
            limit = self.app.pool.limit
            connections = kombu.pools.connections[self.app.connection_for_write()]
            self._producer_pool = Pool(connections, limit=limit, Producer=self.pooled_producer)
        return self._producer_pool

    def pooled_producer(self, connection: kombu.Connection) -> Any:
        """Return a producer on ``connection`` that is marked as the app's own rather than a caller's."""
        producer = self.Producer(connection)
        producer.is_pooled = True
        return producer

    def append_route(self, route: Any) -> None:
        """Add a route with lower precedence than ``task_routes``."""
        self._rtable = [*self._rtable, route]

    def wrap_task_sender(self, send: Callable[..., Any]) -> Callable[..., Any]:
        """Return ``send`` unchanged. Override this to wrap Celery's function that sends task messages."""
        return send

    def _create_task_sender(self) -> Callable[..., Any]:
        return self.wrap_task_sender(super()._create_task_sender())

    def _retry_publish(self, publish: Callable[..., Any], *args: Any, **options: Any) -> Any:
        """Send a callback, a chain's next step or a chord's body with the producer's own retries.

        Celery 5.7 would turn those off, and fail the chain or chord after three retries within a second.
        """
        return publish(*args, **options)

    def _forget_connections(self) -> None:
        self._producer_pool = self.app._pool = None  # not closed: the parent process still uses them
        for pools in (kombu.pools.connections, kombu.pools.producers):
            pools.clear()


def _after_fork() -> None:
    for amqp in _instances:
        amqp._forget_connections()


#: Weak, because a task may create an app each time it runs.
_instances: weakref.WeakSet[BaseAMQP] = weakref.WeakSet()
# kombu 5.7 detects only the forks of multiprocessing, but servers such as gunicorn call os.fork().
os.register_at_fork(after_in_child=_after_fork)


def durable(queue: kombu.Queue) -> kombu.Queue:
    """Make a control queue durable, and return it. Celery 5.5 ignores ``control_queue_durable``."""
    queue.durable, queue.exclusive, queue.auto_delete = True, False, False
    return queue
