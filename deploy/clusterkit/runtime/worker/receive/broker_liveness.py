"""Pings the broker, and reconnects if it is unresponsive.

AMQP heartbeats detect a hung broker only after 40 s or more, and a worker with the ``solo`` pool has none.
"""

from __future__ import annotations

import contextlib
import time
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, Protocol

from amqp import spec
from amqp.exceptions import RecoverableConnectionError
from celery import bootsteps
from celery.utils.log import get_logger

from clusterkit.runtime.compat.worker.consumer import hang_up, limit_reply_wait
from clusterkit.runtime.worker.protocols import Connected, is_consuming

if TYPE_CHECKING:
    from collections.abc import Iterator

    from celery.events import EventDispatcher
    from kombu import Connection

logger = get_logger(__name__)

#: Seconds between checks.
_INTERVAL: Final = 5.0
#: Seconds to wait for a reply. Leaving a broker that is merely busy would make tasks run twice.
_REPLY_TIMEOUT: Final = 30.0
#: Replaces `_REPLY_TIMEOUT` for the synchronous calls of one thread or greenlet.
_call_timeout: ContextVar[float] = ContextVar("call_timeout")


class _Consumer(Connected, Protocol):
    event_dispatcher: EventDispatcher


class LivenessStep(bootsteps.StartStopStep):
    """Bootstep that checks the broker periodically."""

    requires = ("celery.worker.consumer.tasks:Tasks",)

    def __init__(self, consumer: _Consumer, **kwargs: Any) -> None:
        super().__init__(consumer, **kwargs)
        # Once, not per connection: on gevent and eventlet a cancelled timer keeps firing.
        if consumer.timer is not None:  # an empty timer is falsy
            consumer.timer.call_repeatedly(_INTERVAL, Pinger(consumer).check)


class Pinger:
    """Pings the broker on the connection of ``consumer``, to detect a broker that has stopped responding."""

    def __init__(self, consumer: _Consumer) -> None:
        self._consumer = consumer
        self._received: tuple[int, int] | None = None
        self._pinged_at = self._checked_at = 0.0

    def check(self) -> None:
        """Send a ping unless one is outstanding, and disconnect if the reply is overdue."""
        connection, tasks = self._consumer.connection, self._consumer.task_consumer
        if not is_consuming(self._consumer):
            return
        if not connection.connected:  # the read loop reconnects
            return
        amqp, now = connection.connection, time.monotonic()
        received = (id(amqp), amqp.bytes_recv)
        # This process may itself have been blocked, as with `solo` while a task runs.
        if received != self._received or now - self._checked_at > 2 * _INTERVAL:
            self._pinged_at = 0.0
        self._received, self._checked_at = received, now
        if not self._pinged_at:
            self._pinged_at = now
            # channel.flow(active) changes nothing. Any incoming data counts as the reply.
            with contextlib.suppress(*self._consumer.connection_errors):  # the read loop sees them too
                tasks.channel.send_method(spec.Channel.Flow, "b", (True,))
        elif now - self._pinged_at > _REPLY_TIMEOUT:
            logger.warning("the broker has not answered for %d s; reconnecting", now - self._pinged_at)
            _disconnect(self._consumer)


def limit_waits(connection: Connection, consumer: _Consumer) -> None:
    """Make ``consumer`` reconnect when a synchronous call on ``connection`` gets no reply in 30 seconds."""

    def seconds() -> float:
        return _call_timeout.get(_REPLY_TIMEOUT)

    def on_timeout() -> None:
        _disconnect(consumer)
        raise RecoverableConnectionError(f"the broker has not answered for {seconds():g} s; reconnecting")

    limit_reply_wait(connection, seconds, on_timeout)


@contextlib.contextmanager
def reply_timeout(seconds: float) -> Iterator[None]:
    """Change the limit of `limit_waits` to ``seconds`` in the block, for this thread or greenlet only."""
    token = _call_timeout.set(seconds)
    try:
        yield
    finally:
        _call_timeout.reset(token)


def _disconnect(consumer: _Consumer) -> None:
    # The event connection goes to the same broker, so closing it cleanly would block too.
    for connection in (consumer.connection, getattr(consumer.event_dispatcher, "connection", None)):
        if connection and connection.connected:
            hang_up(connection.connection.sock)
