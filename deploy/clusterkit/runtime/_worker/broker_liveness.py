"""A worker node asks its broker something now and then, and leaves one that says nothing any more.

AMQP's heartbeats tell of a broker that hangs after 40 to 60 s, and a worker with the pool `solo` has none.
Where the node needs an answer, it waits no longer for it either (`bound`).
"""

from __future__ import annotations

import _socket
import contextlib
import os
import time
from typing import TYPE_CHECKING, Any, Final

from amqp import spec
from amqp.exceptions import RecoverableConnectionError
from celery import bootsteps
from celery.utils.log import get_logger

if TYPE_CHECKING:
    import logging

    from kombu import Connection

logger: logging.Logger = get_logger(__name__)

#: Seconds between two looks, and between an answer and the next question.
_LOOK: Final = 5.0
#: Seconds that it has for its answer. One that is only busy must keep its nodes: their tasks would run twice.
_PATIENCE: Final = 30.0


class SilenceStep(bootsteps.StartStopStep):
    """The step of a consumer's start that begins to listen whether its broker is there."""

    requires = ("celery.worker.consumer.tasks:Tasks",)

    def __init__(self, consumer: Any, **kwargs: Any) -> None:
        super().__init__(consumer, **kwargs)
        # Once, for all connections: a timer of greenlets that was cancelled goes on.
        if consumer.timer is not None:  # an empty one counts as false
            consumer.timer.call_repeatedly(_LOOK, Listener(consumer).look)


class Listener:
    """Listens to the connection that a worker's ``consumer`` gets its tasks on."""

    def __init__(self, consumer: Any) -> None:
        self._consumer = consumer
        self._heard: tuple[int, int] | None = None
        self._asked = self._looked = 0.0

    def look(self) -> None:
        """Ask the broker, unless it is still to say something; hang up when that takes too long."""
        connection, tasks = self._consumer.connection, self._consumer.task_consumer
        if self._consumer.blueprint.state != bootsteps.RUN or not (connection and tasks):
            return
        if not connection.connected:  # who reads it makes another
            return
        amqp, now = connection.connection, time.monotonic()
        heard = (id(amqp), amqp.bytes_recv)
        # This process may have stood still itself: with `solo` it does while a task runs.
        if heard != self._heard or now - self._looked > 2 * _LOOK:
            self._asked = 0.0
        self._heard, self._looked = heard, now
        if not self._asked:
            self._asked = now
            # "Go on", which it does anyway. Nobody waits for the answer: that it says anything is enough.
            with contextlib.suppress(*self._consumer.connection_errors):  # who reads is told, too
                tasks.channel.send_method(spec.Channel.Flow, "b", (True,))
        elif now - self._asked > _PATIENCE:
            logger.warning("the broker has not answered for %d s: connecting anew", now - self._asked)
            _leave(self._consumer)


def _leave(consumer: Any) -> None:
    # That of the events goes to the same broker: to close it properly would take as long again.
    for used in (consumer.connection, getattr(consumer.event_dispatcher, "connection", None)):
        if used and used.connected:
            hang_up(used.connection.sock)


def bound(connection: Connection, consumer: Any) -> None:
    """Have ``consumer`` wait for an answer on ``connection`` as long as for one to a question, no longer.

    py-amqp 5.4 waits for ever: for the end of a consumer, say, when less is to be taken in advance. The main
    process of a prefork node does nothing else meanwhile, and would be ended for standing still. With TLS it
    waits as long as for a connection, which is too little: a broker that is only busy would lose the node.
    """
    amqp = connection.connection
    read, usual = amqp.drain_events, amqp.sock.gettimeout()

    def drain_events(timeout: float | None = None) -> None:
        if timeout is not None or amqp.sock.gettimeout() != usual:  # Celery is quick with what it closes
            read(timeout)
            return
        try:
            read(_PATIENCE)
        except TimeoutError as error:
            hang_up(amqp.sock)  # who asked may be a greenlet: who reads is to be told, too
            _leave(consumer)
            raise RecoverableConnectionError(f"the broker has not answered for {_PATIENCE:g} s") from error

    amqp.drain_events = drain_events


def hang_up(connected: Any) -> None:
    """End a connection under whoever reads it, in another greenlet or in this one: it is told at once."""
    with contextlib.suppress(OSError):
        # Python's own class, below TLS and what gevent and eventlet make of it.
        same = _socket.socket(fileno=os.dup(connected.fileno()))
        try:
            same.shutdown(_socket.SHUT_RDWR)
        finally:
            same.close()
