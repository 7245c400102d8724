"""A faster version of py-amqp's ``basic_publish_confirm``, which takes a third of the time to send a task.

It handles only the usual case: the publish has a deadline, the connection has no unread data, and the broker
confirms the message. Returned messages, nacks, alarms and all other cases are left to py-amqp.
"""

from __future__ import annotations

import errno
import functools
import select
from collections.abc import Callable
from struct import Struct
from types import BuiltinFunctionType, NoneType
from typing import Any, Final

from amqp import Message, promise, spec
from amqp.exceptions import MessageNacked, RecoverableConnectionError
from amqp.serialization import dumps
from kombu.transport.pyamqp import Channel

from clusterkit.runtime.compat.amqp.wire import has_frame
from clusterkit.runtime.compat.app import call_path
from clusterkit.runtime.errors import MessageTooLargeError

#: A basic.ack frame: type, channel, size, class, method, (skipped) delivery tag and multiple, end marker.
_ACK_FRAME: Final = Struct(">BHIHH9xB")
_METHOD, _SIZE, _BASIC, _ACK, _END = 1, 13, 60, 80, 0xCE
#: Seconds. After a slower write, the timeout for the confirm is recalculated to meet the deadline.
_QUICK_WRITE: Final = 0.01
_READ_SIZE: Final = 2**16
_LENGTH, _DOUBLE, _FLAGS = Struct(">I").pack, Struct(">d").pack, Struct(">H").pack
#: The bytes of a header frame besides the message's properties.
_HEADER_FRAME: Final = 20
#: The default limit of RabbitMQ and py-amqp on a frame, in bytes.
_FRAME_MAX: Final = 131_072
#: The name, type and flag of each message property, in wire order.
_PROPERTIES: Final = [(name, kind, 0x8000 >> index) for index, (name, kind) in enumerate(Message.PROPERTIES)]
#: The result of a publish: as in py-amqp, a fulfilled promise without a value.
_SENT: Final = promise()
_SENT()


def speed_up(channel: Any) -> None:
    """Give ``channel`` a faster ``basic_publish``, if it is a py-amqp channel with publisher confirms."""
    if type(channel) is Channel and channel.basic_publish == channel.basic_publish_confirm:
        poll = getattr(select, "poll", None)  # eventlet removes it, and gevent replaces it
        poll = poll if isinstance(poll, BuiltinFunctionType) else None
        channel.basic_publish = functools.partial(_publish, channel, poll)


def _publish(  # noqa: PLR0913, PLR0917 - py-amqp's signature
    channel: Any,
    poll: Any,
    msg: Any,
    exchange: str = "",
    routing_key: str = "",
    mandatory: bool = False,  # noqa: FBT001, FBT002
    immediate: bool = False,  # noqa: FBT001, FBT002
    timeout: float | None = None,
    confirm_timeout: float | None = None,
) -> Any:
    connection = channel.connection
    transport = connection and connection._transport
    seconds_left = getattr(transport and transport.having_timeout, "seconds_left", None)
    is_usual = timeout == confirm_timeout and type(msg) is Message and channel._confirm_selected
    is_usual = is_usual and call_path.has_stock_channel()
    msg = _Content(msg, connection) if type(msg) is Message else msg
    if not (is_usual and timeout and seconds_left and poll and _is_idle(transport, poll())):
        return channel.basic_publish_confirm(
            msg, exchange, routing_key, mandatory, immediate, timeout=timeout, confirm_timeout=confirm_timeout
        )
    arguments = _arguments(exchange, routing_key, mandatory, immediate)
    sock, left = transport.sock, seconds_left()
    previous = sock.gettimeout()
    sock.settimeout(min(timeout, left))
    try:
        connection.frame_writer(_METHOD, channel.channel_id, spec.Basic.Publish, arguments, msg)
    except TimeoutError as error:
        raise RecoverableConnectionError("basic_publish: timed out") from error  # as in py-amqp
    else:
        reply = _receive(transport) if left - seconds_left() < _QUICK_WRITE else b""
    finally:
        sock.settimeout(previous)
    ack = (_METHOD, channel.channel_id, _SIZE, _BASIC, _ACK, _END)
    if len(reply) == _ACK_FRAME.size and _ACK_FRAME.unpack(reply) == ack and not channel.events["basic_ack"]:
        connection.bytes_recv += 1  # counts frames despite its name; heartbeats use it
    else:
        transport._read_buffer += reply
        channel.wait([spec.Basic.Ack, spec.Basic.Nack], callback=_raise_if_nacked, timeout=timeout)
    return _SENT


class Burst:
    """A channel of a py-amqp ``connection`` whose ``basic_publish`` does not wait for the confirm.

    After any error, drop the connection.
    """

    def __init__(self, connection: Any) -> None:
        self.channel: Any = connection.channel()
        self.channel.confirm_select()
        self.channel.basic_publish = self._publish
        self.channel.events["basic_ack"].add(self._on_ack)
        self.channel.events["basic_nack"].add(functools.partial(_raise_if_nacked, spec.Basic.Nack))
        self._tag = 0
        self._unconfirmed: set[int] = set()

    def _publish(self, msg: Any, *, timeout: float, **route: Any) -> None:
        connection = self.channel.connection
        arguments = _arguments(
            *(route[name] for name in ("exchange", "routing_key", "mandatory", "immediate"))
        )
        self._tag += 1
        self._unconfirmed.add(self._tag)
        with connection.transport.having_timeout(timeout):
            connection.frame_writer(
                _METHOD, self.channel.channel_id, spec.Basic.Publish, arguments, _Content(msg, connection)
            )

    def _on_ack(self, tag: int, multiple: bool) -> None:  # noqa: FBT001
        self._unconfirmed = {
            other for other in self._unconfirmed if other > tag or (other < tag and not multiple)
        }

    def wait(self, timeout: float) -> None:
        """Wait until the broker has confirmed every message. Raise if it refuses or returns one."""
        while self._unconfirmed:
            self.channel.connection.drain_events(timeout=timeout)


def has_unread(connection: Any) -> bool:
    """Return whether a py-amqp ``connection`` has data that polling its socket would not show."""
    transport = connection.transport
    return has_frame(transport) or bool(hasattr(transport.sock, "pending") and transport.sock.pending())


def read_arrived(connection: Any) -> None:
    """Handle the frames that have arrived on a readable py-amqp ``connection``, with one read for all."""
    transport = connection.transport
    if not has_frame(transport):
        if not (data := _receive(transport, _READ_SIZE)):
            raise ConnectionResetError(errno.ECONNRESET, "Server unexpectedly closed connection")
        transport._read_buffer += data
    while has_frame(transport):
        connection.on_inbound_frame(transport.read_frame())


def on_close(channel: Any, callback: Callable[[], object]) -> None:
    """Call ``callback`` if the broker closes ``channel``. py-amqp's error would not say which channel."""

    def close(*_: Any) -> None:
        channel.send_method(spec.Channel.CloseOk)
        channel.collect()
        callback()

    channel._callbacks[spec.Channel.Close] = close


def _receive(transport: Any, size: int = _ACK_FRAME.size) -> Any:
    try:
        return transport._quick_recv(size)
    except OSError as error:
        if error.errno:  # not an ordinary read timeout
            transport.connected = False
        if error.errno == errno.ETIMEDOUT:  # see `dead_peers`
            raise ConnectionResetError(errno.ECONNRESET, "the broker's host is unresponsive") from error
        raise


def _is_idle(transport: Any, poller: Any) -> bool:
    """Return whether the connection is open and has nothing to read."""
    sock = transport.sock
    if sock is None or sock.fileno() < 0 or transport._read_buffer:
        return False
    poller.register(sock, select.POLLIN)
    return not (poller.poll(0) or (hasattr(sock, "pending") and sock.pending()))  # TLS has its own buffer


def _raise_if_nacked(method: tuple[int, int], *_: Any) -> None:
    if method == spec.Basic.Nack:
        raise MessageNacked


@functools.lru_cache(maxsize=256)
def _arguments(*values: Any) -> bytes:
    encoded: bytes = dumps("Bssbb", (0, *values))
    return encoded


class _Content:
    """The parts of a message that py-amqp's frame writer uses."""

    def __init__(self, message: Any, connection: Any) -> None:
        self._message, self.body, self.properties = message, message.body, message.properties
        self._connection = connection

    def _serialize_properties(self) -> Any:
        encoded = encode_properties(self._message)
        check_headers(encoded, self._connection.frame_max)  # before the first write
        return encoded


def check_headers(encoded: bytes, frame_max: int = _FRAME_MAX) -> None:
    """Raise `MessageTooLargeError` unless the ``encoded`` properties and headers fit in one frame."""
    if len(encoded) > (limit := frame_max - _HEADER_FRAME):
        raise MessageTooLargeError(
            f"the message's headers have {len(encoded):,} bytes; the limit is {limit:,}",
            next_step="pass large values as arguments",
        )


def encode_properties(message: Any) -> bytes:
    """Return the properties and headers of ``message`` in AMQP's wire format."""
    try:
        return _properties(message.properties)
    except Exception:  # noqa: BLE001, S110 - py-amqp encodes the value, or raises the proper error
        pass
    encoded: bytes = message._serialize_properties()
    return encoded


def _properties(properties: dict[str, Any]) -> bytes:
    flags, parts = 0, list[bytes]()
    for name, kind, flag in _PROPERTIES:
        value = properties.get(name)
        if value is None:
            continue
        flags |= flag
        if kind == "s":
            text = str.encode(value)
            parts.append(b"%c%b" % (len(text), text))
        elif kind == "o":
            parts.append(bytes((value,)))
        else:
            parts.append(_table(value) if kind == "F" else dumps(kind, (value,)))
    return _FLAGS(flags) + b"".join(parts)


def _table(table: dict[str, Any]) -> bytes:
    parts: list[bytes] = []
    for name, value in zip(_names(*table), table.values(), strict=True):
        if value is None:
            parts += (name, b"V")
        elif (kind := type(value)) is str:
            text = value.encode()
            parts += (name, b"S", _LENGTH(len(text)), text)
        elif kind is int or kind is bool:
            parts += (name, _integer(value))
        elif kind is float:
            parts += (name, b"d", _DOUBLE(value))
        elif kind is dict and not value:  # no stamps
            parts += (name, b"F\0\0\0\0")
        elif kind is list and [*map(type, value)] == [NoneType, NoneType]:  # no time limits
            parts += (name, b"A\0\0\0\2VV")
        else:
            parts += (name, _value(value))
    encoded = b"".join(parts)
    return _LENGTH(len(encoded)) + encoded


@functools.lru_cache(maxsize=256)
def _names(*names: str) -> list[bytes]:
    return [b"%c%b" % (len(text), text) for text in map(str.encode, names)]


def _value(value: Any) -> bytes:
    array: bytes = dumps("A", [[value]])
    return array[4:]


_integer: Final = functools.lru_cache(maxsize=256, typed=True)(_value)
