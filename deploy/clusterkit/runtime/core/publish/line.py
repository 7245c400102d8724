"""A broker connection that concurrent calls share, so that they also share the wait for the broker's disk.

One thread owns the connection. Callers only append to a queue, and wait with their own deadlines, so neither
a caller's interruption nor a blocked socket affects another call.

The line decides only what it can attribute to one message: a confirm, a nack, or a lost connection. After any
other event, such as a closed channel, it hands the calls back, and each publishes on a connection of its own
to get its own error. Each destination has a channel, so a refusal does not repeat the tasks of other queues.
A `Pipeline` would not do: its messages have one timeout and one channel, and wait behind a full queue.
"""

from __future__ import annotations

import contextlib
import enum
import math
import os
import selectors
import socket
import threading
import time
from collections import OrderedDict, deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

import kombu
from amqp.exceptions import InternalError, MessageNacked
from celery.utils.log import get_logger
from kombu.common import maybe_declare

from clusterkit.runtime.compat.amqp import confirms
from clusterkit.runtime.core import causes
from clusterkit.runtime.core.publish import connecting, pipeline, priorities
from clusterkit.runtime.core.publish.deadline import (
    MAX_NODE_TIMEOUT,
    NODE_TIMEOUT,
    NODE_TIMEOUT_FACTOR,
    RETRY_INTERVAL,
)

logger = get_logger(__name__)

#: A channel's limit on unconfirmed messages. At 400, RabbitMQ's flow control would stop the whole connection.
_WINDOW: Final = 256
#: The limit on channels. Calls for further destinations are handed back.
_CHANNELS: Final = 64
#: Seconds without a call after which the connection is closed, and seconds between warnings.
_IDLE, _LOG_INTERVAL = 30.0, 10.0
#: Bytes per socket write. The timeout applies to each write.
_WRITE_SIZE: Final = 2**20


class Outcome(enum.Enum):
    """How the line has ended a call."""

    CONFIRMED = enum.auto()
    FAILED = enum.auto()  # no time was left for another attempt
    HANDED_BACK = enum.auto()


@dataclass(slots=True, eq=False)
class Call:
    """One publish. ``destination`` is its exchange, its queue, and the entities to declare first."""

    message: pipeline.Message
    destination: tuple[str, str, tuple[Any, ...]]
    #: The monotonic time after which no attempt starts.
    retry_until: float
    #: Called in the line's thread, once `outcome` is set.
    notify: Callable[[], object]
    outcome: Outcome | None = None
    #: Why the latest attempt has failed, and whether any attempt has reached a socket.
    problem: Exception | None = None
    was_written: bool = False
    #: Set by a caller that no longer waits. The message is not written after that.
    is_withdrawn: bool = False

    def end(self, outcome: Outcome) -> None:
        """Set the outcome and notify the caller, unless the call has ended."""
        if self.outcome is None:
            self.outcome = outcome
            self.notify()


class _Lane:
    """The channel of one destination."""

    def __init__(self) -> None:
        self.channel: Any = None
        self.tag = 0
        self.unsent: deque[Call] = deque()
        #: Delivery tag -> call.
        self.unconfirmed: OrderedDict[int, Call] = OrderedDict()

    def take(self, tag: int, *, multiple: bool) -> list[Call]:
        if not multiple:
            return [self.unconfirmed.pop(tag)]
        taken = []
        while self.unconfirmed and next(iter(self.unconfirmed)) <= tag:
            taken.append(self.unconfirmed.popitem(last=False)[1])
        return taken


class Line:
    """Publishes the calls of any threads on ``connection``. It has a thread only while it is in use.

    ``deadline`` is that of a usual call, in seconds. ``has_other_nodes`` is whether reconnecting may reach
    another broker node.
    """

    def __init__(
        self, connection: kombu.Connection, deadline: float | None, *, has_other_nodes: bool
    ) -> None:
        self._connection, self._deadline, self._has_other_nodes = connection, deadline, has_other_nodes
        self._lost = connecting.lost_errors(connection)
        self._pid = os.getpid()
        self._new: deque[Call] = deque()
        #: Held by the thread that serves the line.
        self._owner = threading.Lock()
        #: Wakes the thread. None if there is no thread.
        self._bell: socket.socket | None = None
        self._is_woken = False
        # Only the thread uses the following.
        self._selector: Any = None
        self._amqp: Any = None
        self._socket: Any = None
        self._lanes: dict[Any, _Lane] = {}
        #: The monotonic time of the next attempt, and the call.
        self._retries: deque[tuple[float, Call]] = deque()
        self._is_blocked = False
        self._progress_at = self._logged_at = 0.0
        self._reset_node_timeout()

    def add(self, call: Call) -> None:
        """Queue ``call``. Call `wake` afterwards, or it may wait for `RETRY_INTERVAL`."""
        self._new.append(call)
        if self._bell is None:
            self._start()

    def wake(self) -> None:
        """Make the thread publish the queued calls."""
        if not self._is_woken and (bell := self._bell):
            self._is_woken = True
            with contextlib.suppress(OSError):  # the thread has just ended, and its successor has the calls
                bell.send(b"!")

    def _start(self) -> None:
        try:
            threading.Thread(target=self._run, name="publisher", daemon=True).start()
        except RuntimeError:  # Python is exiting, or the process may have no more threads
            self._hand_back_new()

    def _hand_back_new(self) -> None:
        with contextlib.suppress(IndexError):
            while True:
                self._new.popleft().end(Outcome.HANDED_BACK)

    def _run(self) -> None:
        if not self._owner.acquire(blocking=False):  # the owner takes the calls, or starts its successor
            return
        try:
            bell, ear = socket.socketpair()
            with bell, ear, selectors.DefaultSelector() as self._selector:
                self._selector.register(ear, selectors.EVENT_READ)
                self._bell = bell
                self._serve(ear)
        except OSError:  # the process is at its limit on files
            self._hand_back_new()
        finally:
            self._bell = None
            self._owner.release()
            if self._new and self._pid == os.getpid():
                self._start()

    def _serve(self, ear: socket.socket) -> None:
        busy_at = time.monotonic()
        while time.monotonic() - busy_at < _IDLE:
            try:
                self._write()
                is_awaiting = any(lane.unconfirmed for lane in self._lanes.values())
                if is_awaiting or self._retries:
                    busy_at = time.monotonic()
                ready = self._wait(ear)
                if self._pid != os.getpid():  # a greenlet survives a fork
                    return
                if ready:
                    confirms.read_arrived(self._amqp)
                self._check_progress(is_awaiting=is_awaiting)
            except Exception as error:  # noqa: BLE001 - the calls get it, or repeat it on their own
                self._recover(error)
                busy_at = time.monotonic()
        with contextlib.suppress(Exception):
            if self._amqp:
                self._amqp.close()
        self._recover(ConnectionAbortedError("the connection was idle"))

    def _wait(self, ear: socket.socket) -> bool:
        """Wait for a call, a retry or the broker, and return whether the connection has data."""
        if self._amqp and confirms.has_unread(self._amqp):
            return True
        seconds = self._retries[0][0] - time.monotonic() if self._retries else RETRY_INTERVAL
        ready = [key.fileobj for key, _ in self._selector.select(0 if self._new else max(seconds, 0))]
        if ear in ready and self._pid == os.getpid():
            ear.recv(4096)
        return self._socket in ready

    def _write(self) -> None:
        self._is_woken, now = False, time.monotonic()
        while self._retries and self._retries[0][0] <= now:
            self._assign(self._retries.popleft()[1])
        for _ in range(len(self._new)):
            self._assign(self._new.popleft())
        for destination, lane in [*self._lanes.items()]:
            while lane.unsent and lane.unsent[0].is_withdrawn:
                lane.unsent.popleft()
            if lane.unsent and lane.channel is None:
                self._open(lane, declare=destination[2])
            data = b"".join(self._frames(lane))
            for offset in range(0, len(data), _WRITE_SIZE):
                self._amqp.transport.write(data[offset : offset + _WRITE_SIZE])

    def _assign(self, call: Call) -> None:
        if call.destination not in self._lanes and len(self._lanes) < _CHANNELS:
            self._lanes[call.destination] = _Lane()
        if lane := self._lanes.get(call.destination):
            lane.unsent.append(call)
        else:
            call.end(Outcome.HANDED_BACK)

    def _frames(self, lane: _Lane) -> list[bytes]:
        """Return the frames of the calls for which ``lane`` has room, and record them as unconfirmed."""
        parts = []
        while lane.unsent and len(lane.unconfirmed) < _WINDOW:
            call, frame_max = lane.unsent[0], self._amqp.frame_max
            if not call.is_withdrawn:
                message = call.message
                confirms.check_headers(message.head, frame_max)
                key = message.target.decode("latin-1")
                if message.priority and not priorities.fitted(message.priority, self._amqp, key):
                    message = replace(message, head=priorities.without(message.head))
                parts.append(pipeline.frames(message, lane.channel.channel_id, frame_max))
                lane.tag += 1
                lane.unconfirmed[lane.tag] = call
                call.was_written, call.problem = True, None
            lane.unsent.popleft()
        return parts

    def _open(self, lane: _Lane, declare: tuple[Any, ...]) -> None:
        if self._amqp is None:
            connecting.connect(self._connection, self._deadline)
            self._amqp = self._connection.connection
            self._socket = self._amqp.transport.sock
            self._socket.settimeout(self._node_timeout)
            self._selector.register(self._socket, selectors.EVENT_READ)
            self._amqp.on_blocked = lambda _: self._set_blocked(is_blocked=True)
            self._amqp.on_unblocked = lambda: self._set_blocked(is_blocked=False)
            self._set_blocked(is_blocked=False)
        channel = self._amqp.channel()
        channel.confirm_select()
        for entity in declare:
            maybe_declare(entity, channel)
        channel.events["basic_ack"].add(partial(self._on_ack, lane))
        channel.events["basic_nack"].add(partial(self._on_nack, lane))
        channel.events["basic_return"].add(partial(self._on_return, lane))
        confirms.on_close(channel, partial(self._on_close, lane))
        lane.channel, lane.tag = channel, 0

    def _on_ack(self, lane: _Lane, tag: int, multiple: bool) -> None:  # noqa: FBT001 - py-amqp's signature
        self._reset_node_timeout()
        for call in lane.take(tag, multiple=multiple):
            call.end(Outcome.CONFIRMED)

    def _on_nack(self, lane: _Lane, tag: int, multiple: bool) -> None:  # noqa: FBT001 - py-amqp's signature
        self._reset_node_timeout()
        for call in lane.take(tag, multiple=multiple):
            self._retry(call, MessageNacked())

    def _on_return(self, lane: _Lane, *_: Any) -> None:
        # A return has no delivery tag, and the broker confirms the message afterwards.
        for call in lane.unconfirmed.values():
            call.end(Outcome.HANDED_BACK)

    def _on_close(self, lane: _Lane) -> None:
        self._on_return(lane)
        lane.unconfirmed.clear()
        lane.channel = None

    def _set_blocked(self, *, is_blocked: bool) -> None:
        self._is_blocked, self._progress_at = is_blocked, time.monotonic()

    def _reset_node_timeout(self) -> None:
        self._progress_at = time.monotonic()
        self._next_node_timeout = NODE_TIMEOUT
        self._node_timeout = self._deadline
        if self._has_other_nodes:
            self._node_timeout = min(self._deadline or math.inf, MAX_NODE_TIMEOUT)
        if self._socket and self._socket.gettimeout() != self._node_timeout:
            self._socket.settimeout(self._node_timeout)

    def _check_progress(self, *, is_awaiting: bool) -> None:
        now = time.monotonic()
        if not is_awaiting or self._is_blocked:  # an alarm blocks all nodes
            self._progress_at = now
        elif now - self._progress_at > (self._node_timeout or math.inf):
            raise TimeoutError(f"the connected RabbitMQ node sent no confirm for {self._node_timeout:g} s")

    def _retry(self, call: Call, problem: Exception) -> None:
        if causes.of(call.problem) != causes.CERTIFICATE:  # a later attempt may be too short to tell
            call.problem = problem
        due = time.monotonic() + RETRY_INTERVAL
        if due >= call.retry_until:
            call.end(Outcome.FAILED)
        elif call.outcome is None and not call.is_withdrawn:
            self._retries.append((due, call))

    def _recover(self, error: Exception) -> None:
        """Drop the connection. Retry its calls if it was lost, and hand them back after another error."""
        calls = [call for lane in self._lanes.values() for call in (*lane.unconfirmed.values(), *lane.unsent)]
        self._lanes.clear()
        with contextlib.suppress(KeyError, ValueError):
            self._selector.unregister(self._socket)
        was_connected, self._amqp, self._socket = self._amqp is not None, None, None
        with contextlib.suppress(Exception):
            self._connection.collect()
        if connecting.is_fault_of_node(error):
            self._connection.maybe_switch_next()
        # One message can cause an internal error, and would then fail every attempt of the others.
        if not isinstance(error, self._lost) or isinstance(error, InternalError):
            for call in calls:
                call.end(Outcome.HANDED_BACK)
            return
        for call in calls:
            self._retry(call, error)
        if calls and self._has_other_nodes and self._deadline:
            self._node_timeout = self._next_node_timeout
            self._next_node_timeout = min(self._node_timeout * NODE_TIMEOUT_FACTOR, MAX_NODE_TIMEOUT)
        now = time.monotonic()
        if calls and not (was_connected or self._deadline) and now - self._logged_at >= _LOG_INTERVAL:
            self._logged_at = now  # without a deadline, the callers would block and log nothing
            logger.warning("cannot connect to the broker to publish: %s", causes.explained(error))
