"""Receives control commands in the worker. `core.publish.control` sends them."""

from __future__ import annotations

import contextlib
import os
import re
import time
from collections import Counter
from typing import TYPE_CHECKING, Any

import celery.worker.consumer.control
import celery.worker.pidbox
import kombu.pidbox
from amqp.exceptions import InternalError, PreconditionFailed
from celery.utils.log import get_logger
from celery.worker.control import Panel

from clusterkit.runtime.compat import versions
from clusterkit.runtime.compat.worker.consumer import GreenPidbox
from clusterkit.runtime.contract.inspection import ROUTING_KEY
from clusterkit.runtime.contract.node_file import DIGEST_VARIABLE
from clusterkit.runtime.contract.queues import EXCHANGE, REVOKES
from clusterkit.runtime.core.task_counters import counters
from clusterkit.runtime.util import safeguards
from clusterkit.runtime.worker.execute import revokes
from clusterkit.runtime.worker.node import inspection
from clusterkit.runtime.worker.receive import broker_liveness

if TYPE_CHECKING:
    from collections.abc import Iterator

    from clusterkit.runtime.contract.replies import Stats
    from clusterkit.runtime.worker.protocols import Connected

logger = get_logger(__name__)

#: Seconds to wait before reconnecting for control commands.
_RECONNECT_DELAY = 1.0
#: Seconds to wait for a reply about the control queue. RabbitMQ gives up on a quorum queue after
#: `net_ticktime` + 5 s: 35 s with clusterkit's settings, and 65 s with its own defaults.
_QUEUE_TIMEOUT = 70.0
#: Frequent commands that concern no task, so batches can go on. Stock Flower sends the first every 5 s.
_STATELESS = ("enable_events", "ping")


class Node(kombu.pidbox.Node):
    """Receives and executes Celery's remote control commands in a worker."""

    def listen(self, channel: Any = None, callback: Any = None) -> Any:
        """Start consuming control commands, and load the ids of revoked tasks from the result store."""
        with _replacing_dead_queue(self):
            consumer = super().listen(channel, callback)
        if not versions.DEGRADED:  # Celery's worker checks only its own list
            revokes.load(self.state.app, self.state.consumer)
        return consumer

    def handle_message(self, body: dict[str, Any], message: Any = None) -> Any:
        """Execute a control command, if its sender may send it.

        Only the operator and Flower can publish to the control exchange, and only the operator to a queue by
        its name. For any other message, the routing key, which RabbitMQ has checked against the sender's
        permissions, decides. That a message reached this queue proves nothing, because the headers ``CC`` and
        ``BCC`` add more routing keys.
        """
        route = message.delivery_info if message else None
        if route is None or route.get("exchange") == self.mailbox.exchange.name:
            return self._execute(body, message)
        if (route.get("exchange"), route.get("routing_key")) == (
            "",
            self.mailbox.get_queue(self.hostname).name,
        ):
            return self._execute(body, message)
        key = route.get("routing_key") if route.get("exchange") == EXCHANGE else None
        try:
            if key == ROUTING_KEY:
                return inspection.answer(self, body)
            if key == REVOKES and body["method"] in revokes.COMMANDS:
                return self._execute({name: body[name] for name in ("method", "arguments", "destination")})
            logger.warning("control command %.100r refused: its sender may not send it", body["method"])
        except Exception as error:  # noqa: BLE001 - Celery would reopen the channel, and lose other commands
            logger.warning("control command of a producer failed: %.200r", error)
        return None

    def _execute(self, body: dict[str, Any], message: Any = None) -> Any:
        if body.get("method") not in _STATELESS:
            self.state.consumer.synchronize()
        return super().handle_message(body, message)


class Pidbox(celery.worker.pidbox.Pidbox):
    """Listens for commands in the worker's event loop."""

    def start(self, c: Connected) -> None:
        """Start listening. Only log an undecodable command, which Celery would pass on as a task message."""
        super().start(c)
        self.consumer.on_decode_error = self.node.on_decode_error


class ReconnectingPidbox(GreenPidbox):
    """Listens for commands on gevent and eventlet. Celery's listener exits if its connection is lost."""

    def loop(self, c: Connected) -> None:
        """Handle commands until the worker stops."""
        while True:
            revokes.invalidate()
            try:
                super().loop(c)
            except (*c.connection_errors, *c.channel_errors) as error:
                logger.warning("connection for control commands lost, reconnecting: %r", error)
            else:
                return
            stop = self.stop_event
            if stop.is_set():
                return
            time.sleep(_RECONNECT_DELAY)  # monkey-patched, so only this greenlet waits
            # Meanwhile the worker may have stopped, or reconnected and started another loop.
            if self.stop_event is not stop or stop.is_set() or not c.connection:
                return


class ControlStep(celery.worker.consumer.control.Control):
    """Bootstep that starts listening for control commands."""

    def __init__(self, c: Connected, **kwargs: Any) -> None:
        super().__init__(c, **kwargs)
        self.box = ReconnectingPidbox(c) if self.is_green else Pidbox(c)
        self.stop, self.shutdown = self.box.stop, self.box.shutdown
        self.start = self._start  # Celery's step sets it on the instance
        self._has_listened = False

    def info(self, _consumer: Connected) -> Stats:
        """Add the export's digest, the failed safeguards and the deferred tasks to ``inspect stats``."""
        return {
            "clusterkit_export": os.environ.get(DIGEST_VARIABLE, ""),
            "clusterkit_failed_safeguards": dict(safeguards.failed),
            "clusterkit_incompatible": counters.recently_incompatible(),
        }

    def _start(self, c: Connected) -> None:
        if not self._has_listened:  # after a reconnect the waiting commands were meant for this process
            with _replacing_dead_queue(self.box.node):
                _discard_stale_commands(c.connection, self.box.node)
            self._has_listened = True
        self.box.start(c)


@contextlib.contextmanager
def _replacing_dead_queue(node: Node) -> Iterator[None]:
    """Delete the control queue of ``node`` if RabbitMQ times out on it. The next connection declares it.

    If RabbitMQ is killed just after a quorum queue was declared, that queue never elects a leader again (seen
    with 4.2.5). The node would wait for it on each connection. Deleting the queue loses its commands, so only
    RabbitMQ's own error is a reason to: a broker that does not answer may merely be slow.
    """
    try:
        with broker_liveness.reply_timeout(_QUEUE_TIMEOUT):
            yield
    except InternalError as error:
        queue = node.mailbox.get_queue(node.hostname)
        if queue.name in str(error) and re.search("timed out|timeout", str(error).replace(queue.name, "")):
            logger.warning("the control queue %s does not answer, and is replaced", queue.name)
            # RabbitMQ has closed the other connection.
            with node.state.consumer.connection_for_read() as connection:
                queue(connection.default_channel).delete()
        raise


def _discard_stale_commands(connection: kombu.Connection, node: Node) -> None:
    """Remove the commands that would reconfigure ``node`` and were sent before it started.

    Unlike Celery's control queue, clusterkit's control queue outlives its worker. The queue may hold commands
    that were meant for the previous process. Revokes and queries are left unacknowledged: closing the channel
    requeues them, and the node then handles them as usual.
    """
    discarded: Counter[str] = Counter()
    with connection.channel() as channel:
        queue = node.mailbox.get_queue(node.hostname)(channel)
        try:
            queue.declare()
        except PreconditionFailed:  # an earlier release had another `control_queue_ttl`
            queue.delete()
            queue.declare()
        while (message := queue.get(accept=node.mailbox.accept)) is not None:
            if command := _reconfiguring_command(message):
                discarded[command] += 1
                message.ack()
    if discarded:
        logger.info("ignored control commands that were sent before this node started: %s", dict(discarded))


def _reconfiguring_command(message: kombu.Message) -> str | None:
    try:
        command: str = message.payload["method"]
        changes = Panel.meta[command].type == "control"
    except Exception:  # noqa: BLE001 - a decoder may raise anything; the node logs it when it is delivered
        return None
    return command if changes and command not in {*revokes.COMMANDS, "terminate"} else None
