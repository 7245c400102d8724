"""Publishes with confirms, without waiting for each confirm before sending the next message.

py-amqp waits for each confirm, so it sends only 1,500 messages/s to a broker that can accept 23,000. A
pipeline allows a limited number of unconfirmed messages. After a lost connection, the pipeline resends them
with the same ids, so a task may run twice but is never lost.
"""

from __future__ import annotations

import contextlib
import functools
import math
import socket
import struct
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Any, Final, NoReturn, Protocol

import amqp
import kombu
from amqp import spec
from amqp.exceptions import AccessRefused
from amqp.serialization import dumps
from celery import Celery
from celery.utils.log import get_logger
from kombu.common import maybe_declare

from clusterkit.runtime.compat.amqp import confirms
from clusterkit.runtime.compat.monitoring import announcer
from clusterkit.runtime.core import causes, server_waits
from clusterkit.runtime.core.publish import connecting, priorities, refusals
from clusterkit.runtime.core.publish.deadline import (
    MAX_NODE_TIMEOUT,
    NODE_TIMEOUT,
    NODE_TIMEOUT_FACTOR,
    RETRY_INTERVAL,
)
from clusterkit.runtime.errors import PublishTimeoutError

logger = get_logger(__name__)

#: The reason for a message that was nacked until the timeout.
FULL: Final = "the broker refused it (queue full, or not available)"
#: The limit on unconfirmed messages. With one publisher, a window of 100 reaches two thirds of the rate.
WINDOW: Final = 1_000
#: The limit on unconfirmed bytes, which are held in memory.
WINDOW_BYTES: Final = 16 * 2**20
#: The timeout, in seconds, of a read that should not block.
_POLL_TIMEOUT = 0.000_1
#: Seconds between reads of confirms while the window has room. A lost connection duplicates unread ones.
_READ_INTERVAL: Final = 0.05
#: Seconds between warnings while a pipeline without a timeout has nothing confirmed.
_LOG_INTERVAL: Final = 10.0
#: Bytes per socket write. The timeout applies to each write.
_WRITE_SIZE: Final = 2**20
#: Frame types (AMQP 0-9-1, section 4.2.3).
_METHOD, _HEADER, _BODY = 1, 2, 3
_FRAME_START: Final = struct.Struct(">BHI")
_METHOD_START: Final = struct.pack(">HH", *spec.Basic.Publish)
_HEADER_START: Final = struct.Struct(">HHQ")
_FRAME_END: Final = b"\xce"
_FRAME_OVERHEAD: Final = 8


@dataclass(slots=True)
class Message:
    """An encoded message.

    ``number`` is the caller's sequence number, ``target`` the basic.publish payload, and ``head`` the encoded
    properties and headers.
    """

    number: int
    id: str
    target: bytes
    head: bytes
    body: bytes
    priority: int = 0
    #: The monotonic time from which a nack is final; 0 until the first nack.
    give_up_at: float = 0.0
    #: The event that announces the task once it is confirmed. By then, its arguments may have been changed.
    notice: dict[str, Any] | None = None
    #: The headers, the routing key and the unserialized body, unless the message is a copy of a template.
    source: Any = None
    #: The headers of a copy of a template.
    headers: Any = None


class Outcomes(Protocol):
    """The callbacks that tell a publisher whether each message was confirmed or refused. Errors propagate."""

    def confirmed(self, message: Message) -> None:
        """Handle a confirmed message: a majority of the queue's replicas have written it to disk."""

    def refused(self, message: Message, reason: str) -> None:
        """Handle a message that the broker has refused and that will not be resent."""


@functools.lru_cache(maxsize=256)
def target(exchange: str, routing_key: str, *, mandatory: bool, immediate: bool = False) -> bytes:
    """Return the payload of a basic.publish method frame."""
    arguments: bytes = dumps("Bssbb", (0, exchange, routing_key, mandatory, immediate))
    return _METHOD_START + arguments


def frames(message: Message, channel: int, frame_max: int) -> bytes:
    """Return a message's method, header and body frames, which AMQP requires to be contiguous."""
    start, size = _FRAME_START.pack, len(message.body)
    header = _HEADER_START.pack(spec.Basic.CLASS_ID, 0, size) + message.head
    parts = [
        start(_METHOD, channel, len(message.target)),
        message.target,
        _FRAME_END,
        start(_HEADER, channel, len(header)),
        header,
        _FRAME_END,
    ]
    capacity = frame_max - _FRAME_OVERHEAD
    for offset in range(0, size, capacity):
        piece = message.body if size <= capacity else message.body[offset : offset + capacity]
        parts += (start(_BODY, channel, len(piece)), piece, _FRAME_END)
    return b"".join(parts)


class Pipeline:
    """Publishes on its own channel, with up to ``window`` messages unconfirmed. Not thread-safe.

    ``timeout`` is the longest wait for any confirm, in seconds (None: unlimited). The timeout also applies
    during a broker alarm, during an outage, and while a queue is full. ``connection`` defaults to a new one.
    ``node_timeout`` is the wait for a confirm, in seconds, before the first switch to another broker node.
    """

    def __init__(  # noqa: PLR0913
        self,
        app: Celery,
        outcomes: Outcomes,
        *,
        window: int,
        timeout: float | None,
        connection: kombu.Connection | None = None,
        node_timeout: float = NODE_TIMEOUT,
    ) -> None:
        self._app = app
        self._outcomes: Any = outcomes
        self._window = window
        self._timeout = timeout
        self._connection = connection or app.connection_for_write()
        self._lost = connecting.lost_errors(self._connection)
        self._channel: Any = None
        self._tag = 0
        #: Delivery tag -> message, as sent on this connection.
        self._pending: OrderedDict[int, Message] = OrderedDict()
        self._pending_bytes = 0
        #: Messages to resend after a lost connection or a nack.
        self._resend: deque[Message] = deque()
        self._resend_at = 0.0
        #: Task id -> reason, for returned messages. The broker still confirms them.
        self._returned: dict[str, str] = {}
        #: Outcomes that await their callback: the message, and the reason if it was refused.
        self._unreported: deque[tuple[Message, str | None]] = deque()
        self._declared: list[Any] = []
        self._problem: Exception | None = None
        self._progress_at = self._left_at = self._connected_at = time.monotonic()
        self._read_at = self._logged_at = self._progress_at
        self._node_timeout = self._first_node_timeout = node_timeout
        self._next_node_timeout = NODE_TIMEOUT
        #: Whether an alarm blocks publishers, which it does on all nodes.
        self._blocked = False
        self._is_corked = False

    @property
    def unconfirmed(self) -> list[Message]:
        """The messages that the broker has not confirmed yet, and so may or may not have received."""
        return [*self._pending.values(), *self._resend]

    @property
    def socket(self) -> Any:
        """The socket to poll for confirms, or None if no confirm is expected."""
        return self._amqp.transport.sock if self._channel is not None and self._pending else None

    def release(self) -> None:
        """Leave the connection to its other users. Call this after `finish`, and `reuse` before `send`."""
        self._outcomes = None
        self._cork(on=False)

    def reuse(self, app: Celery, outcomes: Outcomes, *, timeout: float | None) -> None:
        """Take the connection over again, with the same channel if it is still open."""
        self._app, self._outcomes, self._timeout = app, outcomes, timeout
        self._declared.clear()
        if self._channel is not None and self._channel.is_open and self._connection.connected:
            self._take_socket()
        else:
            self._channel = None

    def declare(self, entities: Iterable[Any]) -> None:
        """Declare queues and exchanges now, and again after every reconnect."""
        for entity in entities:
            if entity not in self._declared:
                self._declared.append(entity)
                if self._channel is not None:
                    self._guarded(maybe_declare, entity, self._channel)

    def send(self, message: Message, *, more: bool = False) -> None:
        """Send a message. Block while too many messages are unconfirmed or the broker's queue is full.

        With ``more``, the message may wait for the next ones to fill a packet.

        Raises:
            PublishTimeoutError: nothing was confirmed for ``timeout`` seconds.
            NotAllowedError: this process's user may not publish to the queue.
            amqp.exceptions.ChannelError: the exchange does not exist.
        """
        self._resume_clock()
        if self._pending and time.monotonic() - self._read_at > _READ_INTERVAL:
            self._step(_POLL_TIMEOUT)
        if self._channel is None or self._resend:
            self._resend.append(message)
        else:
            self._guarded(self._write, message, more and bool(self._pending))
        if self._resend or len(self._pending) >= self._window or self._pending_bytes >= WINDOW_BYTES:
            # Wait for only half of the window, so that the broker stays busy and confirms in batches.
            self._settle(self._window // 2, WINDOW_BYTES // 2)
        self._left_at = time.monotonic()

    def poll(self, seconds: float = _POLL_TIMEOUT) -> None:
        """Process the publisher confirms that arrive within ``seconds``. Raises the same errors as `send`.

        Unlike `send`, this method counts the time since the previous call towards the pipeline's ``timeout``.
        """
        if self._pending or self._resend:
            self._step(seconds)
        self._left_at = time.monotonic()

    def finish(self) -> None:
        """Block until every message is confirmed or refused. Raises the same errors as `send`."""
        self._resume_clock()
        self._settle(0, 0)

    def close(self) -> None:
        """Drop the connection without AMQP's closing handshake, which would block during a broker alarm."""
        self._connection.collect()
        self._channel, self._is_corked = None, False

    def _resume_clock(self) -> None:
        now = time.monotonic()
        awaited = self._pending or self._resend
        if awaited:
            self._progress_at += now - self._left_at
        else:
            self._progress_at = self._read_at = self._logged_at = now

    def _settle(self, max_count: int, max_bytes: int) -> None:
        with server_waits.request():
            while self._resend or len(self._pending) > max_count or self._pending_bytes > max_bytes:
                self._step(RETRY_INTERVAL)

    def _step(self, seconds: float) -> None:
        if self._resend:
            seconds = min(seconds, max(self._resend_at - time.monotonic(), _POLL_TIMEOUT))
        self._guarded(self._exchange, seconds)
        self._read_at = now = time.monotonic()
        if self._overdue():
            self._give_up()
        if self._timeout is None and now - self._logged_at >= _LOG_INTERVAL and self.unconfirmed:
            # Without a timeout, the caller would block and log nothing.
            self._logged_at = now
            logger.warning(
                "waiting for the broker to confirm %d messages: %s",
                len(self.unconfirmed),
                "a queue is full" if self._resend and self._resend[0].give_up_at else self._cause(),
            )

    def _exchange(self, seconds: float) -> None:
        due = time.monotonic() >= self._resend_at
        if not due and not self._pending:
            time.sleep(seconds)
            return
        if self._channel is None:
            self._connect()
        self._cork(on=False)
        while due and self._resend and len(self._pending) < self._window:
            self._write(self._resend.popleft())
        with contextlib.suppress(TimeoutError):
            while self._pending:
                self._amqp.drain_events(timeout=seconds)
                seconds = _POLL_TIMEOUT
        if self._pending and self._is_unresponsive():
            raise TimeoutError(
                f"the connected RabbitMQ node sent no publisher confirm for {self._node_timeout:g} s"
            )

    def _is_unresponsive(self) -> bool:
        since = max(self._progress_at, self._connected_at)
        return self._has_other_nodes() and not self._blocked and time.monotonic() - since > self._node_timeout

    def _has_other_nodes(self) -> bool:
        return connecting.has_other_nodes(self._connection, self._app.conf.get("clusterkit_cluster_file"))

    def _overdue(self) -> bool:
        waiting = bool(self._pending or self._resend)
        return waiting and self._timeout is not None and time.monotonic() - self._progress_at > self._timeout

    def _cause(self) -> str:
        blocked = "an alarm is blocking publishers, or the broker cannot be reached"
        unreachable = self._problem and not self._blocked
        return f"it cannot be reached: {causes.explained(self._problem)}" if unreachable else blocked

    def _give_up(self) -> NoReturn:
        raise PublishTimeoutError(
            f"the broker confirmed nothing for {self._timeout:g} s: {self._cause()};"
            f" the {len(self.unconfirmed)} unconfirmed messages may still run; resending can duplicate them",
            next_step="run clusterkit status to check for alarms and full queues",
        ) from self._problem

    def _guarded(self, act: Callable[..., Any], *args: Any) -> None:
        """Call ``act``. If the connection is lost, queue all unconfirmed messages for resending.

        Callbacks run afterwards, so that their errors are not mistaken for connection errors.
        """
        try:
            act(*args)
        except self._lost as error:
            self.close()
            if connecting.is_fault_of_node(error):
                self._connection.maybe_switch_next()
                self._next_node_timeout = min(self._next_node_timeout * NODE_TIMEOUT_FACTOR, MAX_NODE_TIMEOUT)
            self._node_timeout = self._next_node_timeout
            # Pause after repeated failures, to avoid a busy loop.
            self._resend_at = time.monotonic() + (RETRY_INTERVAL if self._problem else 0)
            self._problem = error
            self._resend.extendleft(reversed(self._pending.values()))
            self._pending.clear()
            self._pending_bytes = 0
            self._returned.clear()
        except AccessRefused as error:
            self.close()
            raise refusals.explained(error, self._app) from error
        except BaseException:
            self.close()
            raise
        finally:
            if self._unreported:
                self._report()

    def _report(self) -> None:
        problem: BaseException | None = None
        while self._unreported:
            message, reason = self._unreported.popleft()
            try:
                if reason is None:
                    self._outcomes.confirmed(message)
                    if message.notice:
                        announcer.send(self._connection, "task-sent", message.id, message.notice)
                else:
                    self._outcomes.refused(message, reason)
            except BaseException as error:  # noqa: BLE001 - raised below
                problem = problem or error
        if problem is not None:
            raise problem

    def _connect(self) -> None:
        give_up_at = None if self._timeout is None else self._progress_at + self._timeout
        # Tries each broker node once; `_settle` retries.
        connecting.connect(self._connection, give_up_at and give_up_at - time.monotonic())
        self._amqp = self._connection.connection
        self._take_socket()
        with connecting.until(self._connection, give_up_at):
            channel = self._connection.channel()
            channel.confirm_select()
            for entity in self._declared:
                maybe_declare(entity, channel)
        channel.events["basic_ack"].add(self._on_ack)
        channel.events["basic_nack"].add(self._on_nack)
        channel.events["basic_return"].add(self._on_return)
        self._tag, self._channel = 0, channel
        self._connected_at = time.monotonic()

    def _take_socket(self) -> None:
        # A write or a reply that takes longer means that the broker node hangs.
        waits = [
            each for each in (self._timeout, self._node_timeout if self._has_other_nodes() else None) if each
        ]
        self._amqp.transport.sock.settimeout(min(waits, default=None))
        self._blocked = False
        self._amqp.on_blocked, self._amqp.on_unblocked = self._on_blocked, self._on_unblocked

    def _cork(self, *, on: bool) -> None:
        """Coalesce small writes into packets (``TCP_CORK``, at most 0.2 s). Each packet wakes the broker."""
        if on != self._is_corked and hasattr(socket, "TCP_CORK"):
            self._amqp.transport.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, on)
            self._is_corked = on

    def _write(self, message: Message, may_wait: bool = False) -> None:  # noqa: FBT001, FBT002
        confirms.check_headers(message.head, self._amqp.frame_max)
        self._tag += 1
        # Recorded before the write, so that a partial write is resent.
        self._pending[self._tag] = message
        self._pending_bytes += len(message.body)
        if message.priority:
            where = message.target.decode("latin-1")  # contains the routing key
            if not priorities.fitted(message.priority, self._amqp, where):
                message = replace(message, head=priorities.without(message.head))
        self._cork(on=may_wait)
        data = frames(message, self._channel.channel_id, self._amqp.frame_max)
        for offset in range(0, len(data), _WRITE_SIZE):
            self._amqp.transport.write(data[offset : offset + _WRITE_SIZE])

    def _on_ack(self, tag: int, multiple: bool) -> None:  # noqa: FBT001 - py-amqp's signature
        self._logged_at = time.monotonic()
        for message in self._take(tag, multiple=multiple):
            self._unreported.append(
                (message, self._returned.pop(message.id, None) if self._returned else None)
            )

    def _on_nack(self, tag: int, multiple: bool) -> None:  # noqa: FBT001 - py-amqp's signature
        now = time.monotonic()
        for message in self._take(tag, multiple=multiple):
            message.give_up_at = message.give_up_at or now + (self._timeout or math.inf)
            if now >= message.give_up_at:
                self._unreported.append((message, FULL))
            else:
                self._resend.append(message)
                self._resend_at = now + RETRY_INTERVAL

    def _on_blocked(self, _reason: str) -> None:
        self._blocked = True

    def _on_unblocked(self) -> None:
        self._blocked = False

    def _on_return(self, _error: Exception, exchange: str, routing_key: str, message: amqp.Message) -> None:
        self._returned[message.properties["correlation_id"]] = (
            f"no queue takes the routing key {routing_key!r} of exchange {exchange!r}"
        )

    def _take(self, tag: int, *, multiple: bool) -> list[Message]:
        self._progress_at = time.monotonic()
        self._node_timeout, self._next_node_timeout = self._first_node_timeout, NODE_TIMEOUT
        self._problem = None
        pending = self._pending
        taken = []
        if not multiple:
            taken.append(pending.pop(tag))
        else:
            while pending and next(iter(pending)) <= tag:
                taken.append(pending.popitem(last=False)[1])
        self._pending_bytes -= sum(len(message.body) for message in taken)
        return taken
