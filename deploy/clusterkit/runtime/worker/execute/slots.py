"""Queues requests for a gevent or eventlet pool, so that a full pool does not block the event loop.

With several queues or a prefetch multiplier, a worker holds more tasks than it has greenlets. Celery 5.7 then
blocks its loop until a task finishes, and misses broker traffic and shutdown requests. With long tasks the
broker appears unresponsive, so the worker reconnects and all its tasks restart.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Any

from celery import signals

from clusterkit.runtime.compat.worker import green_pools
from clusterkit.runtime.worker.invocation import Invocation

if TYPE_CHECKING:
    from clusterkit.runtime.worker.settle.requeue import Backlog


class Slots:
    """An in-memory queue in which prefetched tasks wait until the gevent or eventlet pool has room."""

    def __init__(self, consumer: Backlog) -> None:
        self._pool, self._boundary, self._waiting = consumer.pool, consumer.boundary, consumer.waiting
        self._feeding = False
        signals.eventlet_pool_preshutdown.connect(green_pools.wait_for_eventlet, sender=self._pool)

    def submit(self, request: Any) -> None:
        """Queue ``request`` in memory until the pool has a free greenlet. This method does not block."""
        self._waiting.append(Invocation(request))
        if not self._feeding:
            self._feeding = True
            self._pool.spawn_n(self._feed)

    def withdraw(self) -> list[Any]:
        """Remove and return the waiting requests."""
        waiting = [invocation.request for invocation in self._waiting]
        self._waiting.clear()
        return waiting

    def _feed(self) -> None:
        free = green_pools.semaphore_of(self._pool)
        try:
            while self._waiting:
                # Wait here, where the request can still be withdrawn. No other greenlet takes slots.
                free.acquire()
                free.release()
                if self._waiting:
                    # The read loop sees these errors too.
                    with contextlib.suppress(*self._boundary.connection_errors):
                        self._boundary.process(self._waiting.popleft().request)
        finally:
            self._feeding = False
