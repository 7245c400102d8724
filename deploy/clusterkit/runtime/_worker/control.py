"""Control commands that outlive a broker node: each worker node's control queue is a quorum queue.

Celery's is a classic queue, and lives on one broker node. When that node dies, a worker whose queue was on
it cannot declare it again until the node is back, reconnects over and over and takes no task meanwhile
(Celery 5.7 with RabbitMQ 4.0, three nodes). An exclusive queue, Celery's default, instead locks its own
worker out after a connection that was cut without a goodbye (kombu #2237).
"""

from __future__ import annotations

import contextlib
import time
from collections import Counter
from typing import TYPE_CHECKING, Any

import celery.app.control
import celery.worker.consumer.control
import celery.worker.pidbox
import kombu.pidbox
from amqp.exceptions import AccessRefused
from celery.utils.functional import maybe_list
from celery.utils.log import get_logger
from celery.worker.control import Panel
from kombu import Exchange, binding
from kombu.transport.native_delayed_delivery import MAX_LEVEL, level_name

from clusterkit.runtime._config.queues import EXCHANGE, REVOKES
from clusterkit.runtime._store import backend as results
from clusterkit.runtime._worker import revokes
from clusterkit.runtime.errors import NotAllowedError

if TYPE_CHECKING:
    import logging
    from collections.abc import Iterator, Mapping

    from kombu import Queue

logger: logging.Logger = get_logger(__name__)

#: Seconds a control queue stays without its worker. With Celery's 10 it is deleted while a broker node is
#: away, and made anew; the node that comes back brings the old one along, wins the election with it, and
#: deletes the new one from under its worker, who is not told and answers nobody any more (RabbitMQ 4.0.5).
_EXPIRES = 86_400
#: Seconds until a lost connection for control commands is made anew.
_PAUSE = 1.0
#: Who may give every control command; others revoke through the exchange of tasks.
_COMMANDERS = {"operator", "flower"}
#: The levels of delayed delivery below this one keep a task for 6 days at most, a note outlasts them anyway.
_LONG_DELAY = 19
#: Ids in one command: each worker node takes some 10 ms for it, and runs tasks in between.
_REVOKED_AT_ONCE = 5_000


class Node(kombu.pidbox.Node):
    """Where a worker node's control commands arrive."""

    def listen(self, channel: Any = None, callback: Any = None) -> Any:
        """Begin to take commands, and to learn what was revoked before."""
        consumer = super().listen(channel, callback)
        revokes.learn(self.state.app, self.state.consumer)
        return consumer

    def handle_message(self, body: dict[str, Any], message: Any = None) -> Any:
        """Do what a command says; one that came through the exchange of tasks may only revoke."""
        if message and message.delivery_info.get("exchange") == EXCHANGE:
            if body["method"] not in revokes.COMMANDS:
                logger.warning("control command %r refused: its sender may only revoke", body["method"])
                return None
            body = {name: body[name] for name in ("method", "arguments", "destination")}
        self.state.consumer.synchronize()
        return super().handle_message(body, message)


class Mailbox(kombu.pidbox.Mailbox):
    """Celery's mailbox with replicated queues."""

    node_cls = Node

    def get_queue(self, hostname: str) -> Queue:
        """Return the control queue of the worker node ``hostname``."""
        queue = super().get_queue(hostname)
        queue.queue_arguments = {**(queue.queue_arguments or {}), "x-queue-type": "quorum"}
        queue.expires = _EXPIRES
        queue.bindings = {binding(self.exchange), binding(Exchange(EXCHANGE, "topic"), routing_key=REVOKES)}
        return queue

    def get_reply_queue(self) -> Queue:
        """Return the queue of answers, which is declared before each command: it may have expired.

        kombu 5.7 declares a durable queue once a connection unless it finds `x-expires` among its arguments,
        where ``expires`` is not. A node's answer then came before the queue was there again, and was lost.
        """
        queue = super().get_reply_queue()
        if queue.expires:
            queue.queue_arguments = {"x-expires": int(queue.expires * 1_000)}
        return queue


class Control(celery.app.control.Control):
    """Celery's control with the kit's mailbox, and connections that died in the pool made anew."""

    Mailbox = Mailbox

    def broadcast(
        self,
        command: str,
        arguments: dict[str, Any] | None = None,
        destination: list[str] | None = None,
        connection: kombu.Connection | None = None,
        **options: Any,
    ) -> Any:
        """Send a command to worker nodes; as Celery's, which everything else here is made of.

        A connection that lay in the pool while its broker node restarted is dead, which only its next use
        tells: Celery's then fails with BrokenPipeError. Asked before, because a command sent twice may do
        its work twice (``pool_grow``).

        Raises:
            NotAllowedError: this process's user may not give control commands.
        """
        with self._usable(connection) as usable:
            try:
                return super().broadcast(command, arguments, destination, usable, **options)
            except AccessRefused as error:
                raise NotAllowedError(
                    f"the broker's user {usable.userid!r} may not ask or command worker nodes ({command})",
                    next_step="operator.json, which is beside client.json, may do everything; to revoke tasks"
                    " revoker.json is enough (docs/howto/revoke.md)",
                ) from error

    @contextlib.contextmanager
    def _usable(self, connection: kombu.Connection | None = None) -> Iterator[kombu.Connection]:
        with self.app.connection_or_acquire(connection) as usable:
            if usable.connected:
                try:
                    usable.channel().close()
                except usable.recoverable_connection_errors:
                    usable.collect()
            yield usable

    def revoke(
        self,
        task_id: str | list[str],
        destination: list[str] | None = None,
        terminate: bool = False,  # noqa: FBT001, FBT002 - Celery's signature
        signal: str = "SIGTERM",
        **options: Any,
    ) -> Any:
        """Have tasks not run, wherever they are by now; with ``terminate`` also end those that run.

        Raises:
            NotAllowedError: this process's user may not revoke tasks.
        """
        names, delay = [str(one) for one in maybe_list(task_id) or ()], self._longest_delay()
        answer = None
        for begin in range(0, max(len(names), 1), _REVOKED_AT_ONCE):
            part = names[begin : begin + _REVOKED_AT_ONCE]
            how = {"terminate": terminate, "signal": signal, "noted": self._note(part, delay)}
            # Nodes go by the order: an answer to the last command is one to all.
            is_last = begin + _REVOKED_AT_ONCE >= len(names)
            answering = options if is_last else {**options, "reply": False}
            answer = self._tell("revoke", {"task_id": part, **how}, destination, answering)
        return answer

    def revoke_by_stamped_headers(
        self,
        headers: Mapping[str, Any] | list[str],
        destination: list[str] | None = None,
        terminate: bool = False,  # noqa: FBT001, FBT002 - Celery's signature
        signal: str = "SIGTERM",
        **options: Any,
    ) -> Any:
        """Have tasks with one of these stamps not run; with ``terminate`` also end those that run.

        Raises:
            NotAllowedError: this process's user may not revoke tasks.
        """
        noted = self._note(revokes.stamps(headers), self._longest_delay())
        how = {"terminate": terminate, "signal": signal, "noted": noted}
        return self._tell("revoke_by_stamped_headers", {"headers": headers, **how}, destination, options)

    def _note(self, names: list[str], longest_delay: int) -> bool:
        """Note in the result store what is revoked; False for an app that is not on a cluster."""
        backend = self.app.backend
        if not isinstance(backend, results.Backend):
            return False
        backend.note(names, longest_delay)
        return True

    def _longest_delay(self) -> int:
        """Return for how many seconds the broker may keep a task that is delayed now; 0: not for long.

        Level n keeps a task for 2^n s and hands it to those below.
        """
        if not isinstance(self.app.backend, results.Backend):
            return 0
        with self._usable() as connection:
            connection.connect()  # the pool may give one that an error has closed, which has no channels
            with connection.channel() as channel:
                for level in range(MAX_LEVEL, _LONG_DELAY - 1, -1):
                    if channel.queue_declare(level_name(level), passive=True).message_count:
                        return int(2 ** (level + 1))
        return 0

    def _tell(
        self, command: str, arguments: dict[str, Any], destination: list[str] | None, options: dict[str, Any]
    ) -> Any:
        cluster = self.app.conf.get("clusterkit_cluster_file")
        if not cluster or cluster.role in _COMMANDERS:
            return self.broadcast(command, arguments, destination, **options)
        with self.app.producer_or_acquire() as producer:
            producer.publish(
                {"method": command, "arguments": arguments, "destination": destination},
                exchange=EXCHANGE,
                routing_key=REVOKES,
                serializer="json",
                retry=True,
            )
        return None


class GreenPidbox(celery.worker.pidbox.gPidbox):
    """What gevent and eventlet workers take control commands with: a connection of its own, kept up.

    Celery's ends with its connection, and the worker answers no command any more until it is restarted.
    """

    def loop(self, c: Any) -> None:
        """Take commands until the worker stops."""
        while True:
            revokes.doubt()
            try:
                super().loop(c)
            except (*c.connection_errors, *c.channel_errors) as error:
                logger.warning("connection for control commands lost, connecting again: %r", error)
            else:
                return
            shutdown = self._node_shutdown
            if shutdown.is_set():
                return
            time.sleep(_PAUSE)  # the pool has patched it: only this greenlet waits
            # Meanwhile the worker may have stopped, or lost its own connection and begun another loop.
            if self._node_shutdown is not shutdown or shutdown.is_set() or not c.connection:
                return


class ControlStep(celery.worker.consumer.control.Control):
    """The step of a worker's start that begins to take control commands."""

    def __init__(self, c: Any, **kwargs: Any) -> None:
        super().__init__(c, **kwargs)
        if self.is_green:
            self.box = GreenPidbox(c)
            self.stop, self.shutdown = self.box.stop, self.box.shutdown
        self.start = self._start  # Celery's step sets it on the instance
        self._has_listened = False

    def _start(self, c: Any) -> None:
        if not self._has_listened:  # after a reconnect the waiting commands were meant for this process
            _discard_stale_commands(c.connection, self.box.node)
            self._has_listened = True
        self.box.start(c)


def _discard_stale_commands(connection: kombu.Connection, node: Node) -> None:
    """Remove the commands that would reconfigure ``node`` and were sent before it started.

    Celery's own control queue is deleted with its worker, but this one outlives it. The position in the queue
    shows what is older than the node, so this needs no clock and works for every sender. Revokes and queries
    stay unacknowledged: closing the channel requeues them, and the node then handles them as usual.
    """
    discarded: Counter[str] = Counter()
    with connection.channel() as channel:
        queue = node.mailbox.get_queue(node.hostname)(channel)
        queue.declare()
        while (message := queue.get(accept=node.mailbox.accept)) is not None:
            if command := _reconfiguring_command(message):
                discarded[command] += 1
                message.ack()
    if discarded:
        logger.info("ignored control commands that were sent before this node started: %s", dict(discarded))


def _reconfiguring_command(message: kombu.Message) -> str | None:
    """Return the name of the command in ``message`` if it changes a node and revokes nothing."""
    try:
        command: str = message.payload["method"]
        changes = Panel.meta[command].type == "control"
    except Exception:  # noqa: BLE001 - a decoder may raise anything; the node logs it when it is delivered
        return None
    return command if changes and command not in {*revokes.COMMANDS, "terminate"} else None
