"""Queries the length and consumer count of queues, without blocking on a broker that may be hung."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable
from typing import Any, Protocol

from amqp import spec

from clusterkit.runtime.compat.worker.consumer import on_queue_declared
from clusterkit.runtime.worker.protocols import Connected
from clusterkit.runtime.worker.settle.requeue import Backlog


class Querying(Backlog, Protocol):
    """A consumer that can query the depths of its queues."""

    depths: QueueDepths


class QueueDepths:
    """Queries the broker for queue lengths and consumer counts, and passes the replies to ``listeners``."""

    def __init__(self, consumer: Connected) -> None:
        self._consumer = consumer
        self._channel: Any = None
        #: Queue -> ready messages in the latest reply.
        self.ready: dict[str, int] = {}
        #: Called for each reply with the queue, its ready messages and its consumers.
        self.listeners: list[Callable[[str, int, int], None]] = []

    def query(self, queues: Iterable[str]) -> None:
        """Send a passive queue.declare for each of ``queues``, and return at once."""
        channel = self._consumer.task_consumer.channel
        if channel is not self._channel:
            self._channel, self.ready = channel, {}
            on_queue_declared(channel, self._on_reply)
        with contextlib.suppress(*self._consumer.connection_errors):  # the read loop sees them too
            for queue in queues:
                # ticket, queue, passive, durable, exclusive, auto_delete, nowait, arguments
                arguments: tuple[Any, ...] = (0, queue, True, False, False, False, False, {})
                channel.send_method(spec.Queue.Declare, "BsbbbbbF", arguments)

    def _on_reply(self, queue: str, messages: int, consumers: int) -> None:
        self.ready[queue] = messages
        for listener in self.listeners:
            listener(queue, messages, consumers)
