"""The consumer's side of the AMQP wire protocol: decode properties, read frames, send acknowledgements.

py-amqp 5.4 raises while reading from the socket if a property is not UTF-8 or a header has no Python type.
Any producer can send such a message, which then crashes one worker after another. This module prevents that.

The module also saves CPU time: it decodes headers faster, reads several frames per system call and several
messages per loop iteration, and sends several acknowledgements in one write.
"""

from __future__ import annotations

import errno
import inspect
import threading
import time
from collections import deque
from struct import Struct
from types import MethodType
from typing import TYPE_CHECKING, Any, Final

from amqp import serialization, spec
from amqp.exceptions import RecoverableConnectionError
from amqp.serialization import _read_item, decode_properties_basic, loads

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from kombu import Connection, Message

#: The only header of a message whose headers could not be decoded. Its value is the error.
UNREADABLE: Final = "clusterkit-unreadable"
#: AMQP 0-9-1: the length prefix, and the type tags of long strings, void, and fixed-size values.
_LENGTH: Final = Struct(">I")
_STRING, _VOID = b"SV"
_FIXED: Final = {b"t"[0]: Struct(">?"), b"I"[0]: Struct(">i"), b"d"[0]: Struct(">d")}
#: Bytes per read. py-amqp copies the remainder for each frame, so a larger size is no faster.
_READ_SIZE: Final = 8_192
#: Frames (three per message) to read before pool results and heartbeats get their turn.
_MAX_FRAMES: Final = 192
#: Seconds for which a gevent or eventlet loop reads messages before their tasks can start.
_MAX_DRAIN_TIME: Final = 0.01
#: Bytes of a frame around its payload: type, channel, size and end marker.
_FRAME_OVERHEAD: Final = 8
#: A basic.ack frame: type, channel, size, class, method, delivery tag, multiple, end marker.
_ACK_FRAME: Final = Struct(">BHIHHQBB")
_METHOD, _SIZE, _BASIC, _ACK, _END = 1, 13, 60, 80, 0xCE


def patch_property_decoding() -> None:
    """Patch py-amqp so that undecodable message properties are escaped or replaced instead of raising."""
    serialization.PROPERTY_CLASSES[spec.Basic.CLASS_ID] = _properties
    serialization.loads = _loads


def _loads(kinds: str, buffer: bytes, offset: int) -> tuple[list[Any], int]:
    if kinds == "F":
        try:
            table, end = _table(buffer, offset)
        except Exception:  # noqa: BLE001, S110 - py-amqp's decoder raises the proper error
            pass
        else:
            return [table], end
    return loads(kinds, buffer, offset)  # type: ignore[no-any-return]


def _table(buffer: bytes, offset: int) -> tuple[dict[str, Any], int]:
    (length,) = _LENGTH.unpack_from(buffer, offset)
    offset += 4
    end = offset + length
    table: dict[str, Any] = {}
    while offset < end:
        start = offset + 1
        offset = start + buffer[offset]
        name = buffer[start:offset].decode()
        kind = buffer[offset]
        if kind == _STRING:
            (length,) = _LENGTH.unpack_from(buffer, offset + 1)
            start = offset + 5
            offset = start + length
            table[name] = buffer[start:offset].decode()
        elif kind == _VOID:
            table[name] = None
            offset += 1
        elif kind in _FIXED:
            (table[name],) = _FIXED[kind].unpack_from(buffer, offset + 1)
            offset += 1 + _FIXED[kind].size
        else:
            table[name], offset = _read_item(buffer, offset)
    return table, offset


def _properties(buffer: Any, offset: int) -> Any:
    try:
        return decode_properties_basic(buffer, offset)
    except UnicodeDecodeError:
        pass
    except Exception as error:  # noqa: BLE001 - must affect only this message
        return _unreadable(buffer, error)
    strict = serialization.pstr_t
    serialization.pstr_t = _escaped
    try:
        return decode_properties_basic(buffer, offset)
    except Exception as error:  # noqa: BLE001
        return _unreadable(buffer, error)
    finally:
        serialization.pstr_t = strict


def _unreadable(buffer: Any, error: Exception) -> tuple[dict[str, Any], int]:
    return {"application_headers": {UNREADABLE: f"{type(error).__name__}: {error}"}}, len(buffer)


def _escaped(text: Any) -> str:
    return text.decode("utf-8", "backslashreplace") if isinstance(text, bytes) else str(text)


def buffer_reads(connection: Connection) -> None:
    """Make ``connection`` read 8 KB at a time, and several messages per iteration of the event loop."""
    transport = connection.connection.transport
    receive = transport._quick_recv

    def receive_more(size: int) -> Any:
        try:
            return receive(max(size, _READ_SIZE))  # py-amqp buffers the excess
        except TimeoutError as error:
            if error.errno != errno.ETIMEDOUT:
                raise
            raise ConnectionResetError(errno.ECONNRESET, "the broker's host is unresponsive") from error

    transport._quick_recv = receive_more
    # `receive_more` does once per read what the wrapper from `dead_peers` does once per frame.
    transport.read_frame = MethodType(inspect.unwrap(type(transport).read_frame), transport)
    connection.transport.on_readable = read_messages
    connection.transport.drain_events = _drain_events
    _write_lock(connection.connection)  # now, while no other greenlet can be writing


def read_messages(connection: Any, loop: Any) -> None:
    """Dispatch the messages that have arrived on a py-amqp connection, without blocking.

    Also call this after waiting for a broker reply: messages read along with the reply do not wake the loop.
    """
    if not connection.connected:
        raise RecoverableConnectionError("the connection was closed")
    try:
        for _ in range(_MAX_FRAMES):
            # Setting a timeout costs system calls, which a buffered frame does not need.
            connection.blocking_read(None if _has_frame(connection.transport) else 0)
    except TimeoutError:
        return
    except OSError as error:
        if error.errno in {errno.EAGAIN, errno.EINTR}:
            return
        raise
    loop.call_soon(read_messages, connection, loop)


def _has_frame(transport: Any) -> bool:
    buffer = transport._read_buffer
    size = len(buffer) - _FRAME_OVERHEAD
    return size >= 0 and size >= int.from_bytes(buffer[3:7], "big")


def _drain_events(connection: Any, timeout: float | None = None) -> None:
    connection.drain_events(timeout)
    deadline = time.monotonic() + _MAX_DRAIN_TIME
    while connection.connected and _has_frame(connection.transport) and time.monotonic() < deadline:
        connection.blocking_read()


class Acks:
    """Collects the acknowledgements of one event loop iteration and sends them in a single write.

    If no earlier delivery is outstanding, a single frame with ``multiple`` set acknowledges all collected
    messages. ``call_soon`` schedules the write. Threads and greenlets may call `add`.
    """

    def __init__(self, call_soon: Callable[[Callable[[], None]], Any]) -> None:
        self._call_soon = call_soon
        self._reset(None)

    def _reset(self, channel: Any) -> None:
        self._channel = channel
        #: Delivery tag -> message that is not known to be settled. Tags start at 1.
        self._open: dict[int, Message] = {}
        self._first_open, self._last = 1, 0
        #: Whether every tag up to `_last` was tracked. If not, ``multiple`` is unsafe.
        self._gapless = True
        #: Messages to acknowledge. A thread may still add one from the previous channel.
        self._done: deque[Message] = deque()
        self._scheduled = False
        self._lock = channel and _write_lock(channel.connection)

    def track(self, message: Message) -> None:
        """Record a delivery. Must be called for every message, in order of arrival."""
        if message.channel is not self._channel:
            self._reset(message.channel)
        tag: int = message.delivery_tag
        if tag != self._last + 1:
            self._gapless = False
        # Order matters: a tag up to `_last` that is missing from `_open` counts as settled.
        self._open[tag] = message
        self._last = tag

    def add(self, message: Message) -> bool:
        """Schedule an ack. Return False if ``message`` was acked or rejected, or came on an old channel."""
        if message.channel is not self._channel or message.acknowledged:
            return False
        # Order matters: `_frames` reads the state first.
        self._done.append(message)
        message._state = "ACK"
        if not self._scheduled:
            self._scheduled = True
            self._call_soon(self.flush)
        return True

    def flush(self) -> None:
        """Send the pending acknowledgements.

        Raises:
            OSError, amqp.exceptions.ConnectionError: the connection is lost. The broker redelivers.
        """
        self._scheduled = False
        connection = self._channel and self._channel.connection
        if connection is None or not connection.connected:  # the event loop is about to notice
            return
        with self._lock:
            frames = self._frames()
            if frames:
                connection.transport.write(b"".join(frames))
                connection.bytes_sent += len(frames)  # counts frames despite its name; heartbeats use it

    def _frames(self) -> list[bytes]:
        settled = self._settled_up_to()
        done = sorted(self._pop_done())
        for tag in done:  # a long task must not keep later messages in memory
            self._open.pop(tag, None)
        together = [tag for tag in done if tag <= settled] if self._gapless else []
        frames = [self._frame(together[-1], multiple=True)] if together else []
        return frames + [self._frame(tag, multiple=False) for tag in done[len(together) :]]

    def _settled_up_to(self) -> int:
        while self._first_open <= self._last:
            message = self._open.get(self._first_open)
            if message is not None and not message.acknowledged:
                break
            self._open.pop(self._first_open, None)
            self._first_open += 1
        return self._first_open - 1

    def _pop_done(self) -> Iterator[int]:
        while self._done:
            message = self._done.popleft()
            if message.channel is self._channel:
                yield message.delivery_tag

    def _frame(self, tag: int, *, multiple: bool) -> bytes:
        return _ACK_FRAME.pack(_METHOD, self._channel.channel_id, _SIZE, _BASIC, _ACK, tag, multiple, _END)


def _write_lock(connection: Any) -> Any:
    """Return the lock that keeps two greenlets from writing to ``connection`` at the same time."""
    write = connection.frame_writer
    if not hasattr(write, "lock"):
        lock = threading.Lock()

        def locked_write(*frame: Any) -> Any:
            with lock:
                return write(*frame)

        locked_write.lock = lock  # type: ignore[attr-defined]
        connection.frame_writer = locked_write
    return connection.frame_writer.lock
