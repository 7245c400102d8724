"""The consumer's side of the AMQP wire protocol: decode properties, read frames, send acknowledgements.

py-amqp 5.4 raises while reading from the socket if a property is not UTF-8 or a header has no Python type.
Any producer can send such a message, which then crashes one worker after another. This module prevents that.

The module also saves CPU time: it reads several frames per system call and several messages per loop
iteration, and sends several acknowledgements in one write. `Splitter` takes task messages out of the read
buffer before py-amqp parses them.
"""

from __future__ import annotations

import errno
import functools
import inspect
import ssl
import struct
import threading
import time
from collections import deque
from dataclasses import dataclass
from struct import Struct
from types import MethodType
from typing import TYPE_CHECKING, Any, Final

import amqp
from amqp import serialization, spec
from amqp.exceptions import RecoverableConnectionError
from amqp.serialization import decode_properties_basic, loads

from clusterkit.runtime.contract import header_times
from clusterkit.runtime.contract.headers import UNREADABLE

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterator

    from kombu import Connection, Consumer, Message

#: The length prefix of a long string in AMQP 0-9-1.
_LENGTH: Final = Struct(">I")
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
#: The start of a frame: type, channel and size. A content header goes on with the size of the body.
_FRAME, _HEADER_FRAME = Struct(">BHI"), Struct(">BHI4xQ")
_HEADER, _BODY = 2, 3
#: The class and method of basic.deliver, and its arguments after the consumer tag: tag and redelivered.
_DELIVER, _DELIVERY_TAG = (0x003C_003C,), Struct(">Q?")
#: The offsets of a frame's payload, of the arguments of basic.deliver, and of a message's properties.
_FRAME_START, _ARGUMENTS_START, _PROPERTIES_START = (
    _FRAME.size,
    _FRAME.size + _LENGTH.size,
    _HEADER_FRAME.size,
)
#: Bytes per read of a `Splitter`, which is also the largest body that it takes.
_SPLIT_SIZE: Final = 32_768
_FLAGS, _INTEGER, _DOUBLE = Struct(">H").unpack_from, Struct(">i").unpack_from, Struct(">d").unpack_from
#: The type codes of table values.
_TEXT_TYPE, _NULL_TYPE, _INTEGER_TYPE, _DOUBLE_TYPE, _BOOLEAN_TYPE = b"SVIdt"
_NO_TIME_LIMITS, _NO_STAMPS = b"A\0\0\0\2VV", b"F\0\0\0\0"


def patch_property_decoding() -> None:
    """Patch py-amqp so that undecodable message properties are escaped or replaced instead of raising."""
    serialization.PROPERTY_CLASSES[spec.Basic.CLASS_ID] = _properties


def _properties(buffer: Any, offset: int) -> Any:
    try:
        return decode_usual(buffer, offset)
    except Exception:  # noqa: BLE001, S110 - py-amqp decodes the value, or raises the proper error
        pass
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


def decode_usual(buffer: bytes, at: int) -> tuple[dict[str, Any], int]:
    """Return what py-amqp's ``decode_properties_basic`` does in a third of its time, or raise."""
    properties: dict[str, Any] = {}
    (flags,) = _FLAGS(buffer, at)
    at += 2
    for name, kind in _present(flags):
        if kind == "s":
            start = at + 1
            at = start + buffer[at]
            properties[name] = buffer[start:at].decode()
        elif kind == "o":
            properties[name] = buffer[at]
            at += 1
        elif kind == "F":
            properties[name], at = _table(buffer, at)
        else:
            (properties[name],), at = loads(kind, buffer, at)
    return properties, at


@functools.lru_cache
def _present(flags: int) -> list[tuple[str, str]]:
    return [entry for index, entry in enumerate(amqp.Message.PROPERTIES) if flags & 0x8000 >> index]


def _table(buffer: bytes, at: int) -> tuple[dict[str, Any], int]:
    table: dict[str, Any] = {}
    end = at + 4 + _LENGTH.unpack_from(buffer, at)[0]
    at += 4
    while at < end:
        start = at + 1
        at = start + buffer[at]
        name, kind = buffer[start:at].decode(), buffer[at]
        if kind == _NULL_TYPE:
            table[name] = None
            at += 1
        elif kind == _TEXT_TYPE:
            start = at + 5
            at = start + _LENGTH.unpack_from(buffer, at + 1)[0]
            table[name] = buffer[start:at].decode()
        elif kind == _INTEGER_TYPE:
            (table[name],) = _INTEGER(buffer, at + 1)
            at += 5
        elif kind == _DOUBLE_TYPE:
            (table[name],) = _DOUBLE(buffer, at + 1)
            at += 9
        elif kind == _BOOLEAN_TYPE:
            table[name] = bool(buffer[at + 1])
            at += 2
        elif buffer.startswith(_NO_TIME_LIMITS, at):
            table[name] = [None, None]
            at += len(_NO_TIME_LIMITS)
        elif buffer.startswith(_NO_STAMPS, at):
            table[name] = {}
            at += len(_NO_STAMPS)
        else:
            table[name], at = serialization._read_item(buffer, at)
    return header_times.restore(table) if header_times.HEADER in table else table, at


def _unreadable(buffer: Any, error: Exception) -> tuple[dict[str, Any], int]:
    return {"application_headers": {UNREADABLE: f"{type(error).__name__}: {error}"}}, len(buffer)


def _escaped(text: Any) -> str:
    return text.decode("utf-8", "backslashreplace") if isinstance(text, bytes) else str(text)


def reset_on_timeout(method: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a py-amqp transport's ``method`` to raise ConnectionResetError on a TCP timeout (ETIMEDOUT)."""

    @functools.wraps(method)
    def call(transport: Any, *args: Any, **options: Any) -> Any:
        try:
            return method(transport, *args, **options)
        except TimeoutError as error:
            if error.errno != errno.ETIMEDOUT:  # an ordinary read timeout
                raise
            transport.connected = False
            raise ConnectionResetError(errno.ECONNRESET, "the broker's host is unresponsive") from error

    return call


def buffer_reads(connection: Connection) -> None:
    """Make ``connection`` read 8 KB at a time, and several messages per iteration of the event loop."""
    transport = connection.connection.transport
    receive = transport._quick_recv

    def receive_more(_: Any, size: int) -> Any:
        try:
            return receive(max(size, _READ_SIZE))  # py-amqp buffers the excess
        except (BlockingIOError, ssl.SSLWantReadError):
            raise TimeoutError from None  # py-amqp would block the event loop until the frame is complete

    # Check for the kernel's timeout once per read, instead of once per frame.
    transport._quick_recv = MethodType(reset_on_timeout(receive_more), transport)
    transport.read_frame = MethodType(inspect.unwrap(type(transport).read_frame), transport)
    connection.transport.on_readable = read_messages
    connection.transport.drain_events = _drain_events
    _write_lock(connection.connection)  # now, while no other greenlet can be writing


def read_messages(connection: Any, loop: Any) -> None:
    """Pass the messages that have arrived on a py-amqp ``connection`` to their consumers, without blocking.

    Call this when the socket is readable, and after a synchronous request to the broker. Reading the reply
    can also move messages into the read buffer, where the event loop ``loop`` would not notice them.
    """
    if not connection.connected:
        raise RecoverableConnectionError("the connection was closed")
    splitter = getattr(connection, "splitter", None)
    try:
        for _ in range(_MAX_FRAMES):
            if splitter and splitter.split():
                _read_more(connection.transport)
                continue
            # Setting a timeout costs system calls, which a buffered frame does not need.
            connection.blocking_read(None if has_frame(connection.transport) else 0)
    except TimeoutError:
        return
    except OSError as error:
        if error.errno in {errno.EAGAIN, errno.EINTR}:
            return
        raise
    loop.call_soon(read_messages, connection, loop)


def _read_more(transport: Any, timeout: float = 0) -> None:
    try:
        with transport.having_timeout(timeout):
            data = transport._quick_recv(_SPLIT_SIZE)
    except OSError as error:
        transport.connected = isinstance(error, TimeoutError)
        raise
    if not data:
        transport.connected = False
        raise ConnectionResetError(errno.ECONNRESET, "Server unexpectedly closed connection")
    transport._read_buffer += data


def has_frame(transport: Any) -> bool:
    """Return whether the read buffer of a py-amqp ``transport`` holds a whole frame."""
    buffer = transport._read_buffer
    size = len(buffer) - _FRAME_OVERHEAD
    return size >= 0 and size >= int.from_bytes(buffer[3:7], "big")


def _drain_events(connection: Any, timeout: float | None = None) -> None:
    splitter = getattr(connection, "splitter", None)
    if splitter and timeout and connection.connected and splitter.split():
        _read_more(connection.transport, timeout)  # py-amqp would parse the first message that arrives
    else:
        connection.drain_events(timeout)
    deadline = time.monotonic() + _MAX_DRAIN_TIME
    while connection.connected and has_frame(connection.transport) and time.monotonic() < deadline:
        if splitter and splitter.split():
            return
        if connection.connected and has_frame(connection.transport):
            connection.blocking_read()


def decode(header: bytes, body: bytes) -> tuple[dict[str, Any], bytes | str]:
    """Decode a message's raw AMQP properties (``header``) and its ``body`` as py-amqp would."""
    properties, _ = _properties(header, 0)
    try:
        return properties, body.decode(properties["content_encoding"])
    except (LookupError, ValueError):
        return properties, body


@dataclass(eq=False, slots=True)
class Delivery:
    """A received task message whose AMQP properties (``header``) and ``body`` are still raw bytes.

    This class is not used for redelivered messages, which py-amqp parses as usual.
    """

    splitter: Splitter
    channel: Any
    delivery_tag: int
    header: bytes
    body: bytes
    arrived: float
    """On the monotonic clock."""
    consumer_tag: str
    route: dict[str, str]
    """The ``exchange`` and the ``routing_key``."""
    task: Any
    type: str
    """The task's name, as in Celery's ``Request``."""
    is_logged: bool = False
    """Whether it was sent to a pool process, which logs its arrival."""
    _state: str = ""

    @property
    def acknowledged(self) -> bool:
        """Whether the acknowledgement of this delivery was sent or is scheduled."""
        return bool(self._state)

    def parse(self, decoded: tuple[dict[str, Any], Any] | None = None) -> Message:
        """Return kombu's message for this delivery. ``decoded`` has its properties and payload, if known."""
        raw = self._amqp_message()
        if decoded:
            raw.properties = decoded[0]
        message = self.channel.message_to_python(raw)
        message.accept, message.arrived = self.splitter.consumer.accept, self.arrived
        if decoded:
            message._decoded_cache = decoded[1]
        return message

    def replace_with(self, message: Message) -> None:
        """Replace this raw delivery with its parsed ``message`` among the unacknowledged messages."""
        if self.acknowledged:
            message._state = self._state
        elif self.channel is self.splitter.acks._channel:
            self.splitter.acks.track(message)

    def dispatch(self) -> None:
        """Parse this message and pass it to the kombu consumer. Do nothing if its connection was lost."""
        if self.channel is self.splitter.acks._channel and self.channel.connection:
            self.splitter.consumer._receive_callback(self._amqp_message())

    def _amqp_message(self) -> Any:
        message = amqp.Message(channel=self.channel)
        message.properties, message.body = decode(self.header, self.body)
        tags = {"consumer_tag": self.consumer_tag, "delivery_tag": self.delivery_tag}
        message.delivery_info = {**tags, "redelivered": False, **self.route}
        return message


def dispatch(*deliveries: Delivery) -> None:
    """Parse the raw task messages ``deliveries`` and pass them to Celery through the kombu consumer."""
    for delivery in deliveries:
        delivery.dispatch()


#: The fields of a `Delivery` that many messages share: consumer tag, route, task and task name.
_Kind = tuple[str, dict[str, str], Any, str]


class Splitter:
    """Reads task messages directly from the socket buffer of ``consumer``, to save py-amqp's parsing time.

    The unparsed messages are passed to the callback ``submit``. py-amqp still handles:

    - frames that are not task messages;
    - large messages and redelivered messages;
    - messages whose task id is in ``revoked``;
    - messages with a header that the main process must handle, such as an ETA (see `_is_special`);
    - messages for which ``task_named(task_name)`` returns None instead of a Celery task.
    """

    def __init__(
        self,
        consumer: Consumer,
        acks: Acks,
        task_named: Callable[[str], Any],
        submit: Callable[..., None],
        revoked: Container[str],
    ) -> None:
        self.consumer, self.acks = consumer, acks
        self._task_named, self._submit, self._revoked = task_named, submit, revoked
        self._channel, self._connection = consumer.channel, consumer.channel.connection
        self._connection.splitter = self

    def split(self) -> bool:
        """Pass the task messages at the start of the socket's read buffer to the ``submit`` callback.

        The messages are removed from the buffer. Return True on running out of data: the caller should then
        read from the socket. Return False if py-amqp must handle the next frame.
        """
        transport, channel = self._connection.transport, self._channel
        if not transport or channel.is_closing or not channel.is_open:
            return False
        buffer, at, now = transport._read_buffer, 0, time.monotonic()
        deliveries: list[Delivery] = []
        track, revoked, has_special = self.acks.track, self._revoked or None, True
        kinds: dict[tuple[bytes, bytes, bytes], _Kind | None] = {}
        while frames := _delivery_at(buffer, at, channel.channel_id):
            arguments, header, body, end = frames
            tag_at = 1 + arguments[0]
            tag, redelivered = _DELIVERY_TAG.unpack_from(arguments, tag_at)
            key = (
                arguments[1:tag_at],
                arguments[tag_at + _DELIVERY_TAG.size :],
                _value_of(b"\x04taskS", header),
            )
            kind = kinds.get(key) or kinds.setdefault(key, self._kind(*key))
            if redelivered or not kind or (revoked and _is_revoked(header, revoked)):
                break
            if not deliveries:  # one search of the buffer is faster than one of each header
                has_special = _is_special(buffer)
            if has_special and _is_special(header):
                break
            deliveries.append(delivery := Delivery(self, channel, tag, header, body, now, *kind))
            track(delivery)
            at = end
        if deliveries:
            transport._read_buffer = buffer[at:]
            self._connection.bytes_recv += len(deliveries)  # heartbeat checks expect it to grow
            self._submit(*deliveries)
        return frames is None

    def _kind(self, consumer_tag: bytes, route: bytes, task_name: bytes) -> _Kind | None:
        tag, name = consumer_tag.decode(), task_name.decode(errors="replace")
        if self._channel.callbacks.get(tag) != self.consumer._receive_callback:
            return None
        task, decoded = self._task_named(name), _route(route)
        return (tag, decoded, task, name) if task and decoded else None


def _delivery_at(buffer: bytes, at: int, channel: int) -> tuple[bytes, bytes, bytes, int] | tuple[()] | None:
    """Extract the AMQP message that starts at offset ``at`` of ``buffer``.

    Return ``(Basic.Deliver arguments, properties, body, end offset)``, or None if ``buffer`` is incomplete.
    Return () if the frames there are not a delivery on ``channel`` with a small, single-frame body.
    """
    try:
        kind, on, size = _FRAME.unpack_from(buffer, at)
        if kind != _METHOD or on != channel or _LENGTH.unpack_from(buffer, at + _FRAME_START) != _DELIVER:
            return ()
        header = at + size + _FRAME_OVERHEAD
        kind, on, size, body_size = _HEADER_FRAME.unpack_from(buffer, header)
        if kind != _HEADER or on != channel or not 0 < body_size <= _SPLIT_SIZE:
            return ()
        body = header + size + _FRAME_OVERHEAD
        if _FRAME.unpack_from(buffer, body) != (_BODY, channel, body_size):
            return ()
    except struct.error:
        return None
    end = body + body_size + _FRAME_OVERHEAD
    if len(buffer) < end:
        return None
    return (
        buffer[at + _ARGUMENTS_START : header - 1],
        buffer[header + _PROPERTIES_START : body - 1],
        buffer[body + _FRAME_START : end - 1],
        end,
    )


def _value_of(key: bytes, header: bytes) -> bytes:
    """Return the value of a string field in the raw AMQP properties ``header``, or b"" if it is absent.

    ``key`` is the field's name and type in AMQP encoding. The first match in the bytes is used, even if that
    field is nested inside another header's value.
    """
    at = header.find(key) + len(key) + _LENGTH.size
    found = len(key) + _LENGTH.size <= at <= len(header)
    return header[at : at + _LENGTH.unpack_from(header, at - _LENGTH.size)[0]] if found else b""


def _is_revoked(header: bytes, revoked: Container[str]) -> bool:
    return header.count(b"\x02idS") != 1 or _value_of(b"\x02idS", header).decode(errors="replace") in revoked


def _is_special(data: bytes) -> bool:
    """Return whether the raw AMQP bytes ``data`` have a header that the worker's main process must handle.

    These headers set an ETA, an expiry, a time limit or compression, or mark a redelivery. The check is a
    substring search, so false positives are possible.
    """
    return (
        b"\x03etaS" in data
        or b"\x07expiresS" in data
        or b"\x0bcompressionS" in data
        or b"\x16clusterkit-redeliveredt" in data  # `headers.REDELIVERED`
        or data.count(b"\x09timelimitA") != data.count(b"\x09timelimitA\0\0\0\x02VV")
    )


@functools.lru_cache
def _route(arguments: bytes) -> dict[str, str]:
    try:
        (exchange, key), _ = loads("ss", arguments, 0)
    except UnicodeError:
        return {}
    return {"exchange": exchange, "routing_key": key}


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

    def track(self, message: Message | Delivery) -> None:
        """Record a delivery. Must be called for every message, in order of arrival."""
        if message.channel is not self._channel:
            self._reset(message.channel)
        tag: int = message.delivery_tag
        if tag in self._open:  # the parsed form of a `Delivery`
            self._open[tag] = message
            return
        if tag != self._last + 1:
            self._gapless = False
        # Order matters: a tag up to `_last` that is missing from `_open` counts as settled.
        self._open[tag] = message
        self._last = tag

    def add(self, *messages: Message | Delivery) -> bool:
        """Schedule acknowledgements for all ``messages``, and return True.

        Return False and schedule nothing if any of them cannot be acknowledged: it was already acknowledged
        or rejected, or its channel has since been replaced, for example by a reconnect.
        """
        for message in messages:
            if message.channel is not self._channel or message.acknowledged:
                return False
        # Order matters: `_frames` reads the state first.
        self._done.extend(messages)
        for message in messages:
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
