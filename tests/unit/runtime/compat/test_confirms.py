"""clusterkit's producer writes, returns and raises the same as kombu's, given the same frames to read."""

from __future__ import annotations

import contextlib
import errno
import select
import socket
import struct
import time
from collections.abc import Iterator
from datetime import datetime
from decimal import Decimal
from http import HTTPStatus
from types import SimpleNamespace
from typing import Any

import kombu
import pytest
from amqp import Message, spec
from amqp.exceptions import RecoverableConnectionError
from amqp.method_framing import frame_handler, frame_writer
from amqp.serialization import dumps
from amqp.transport import TCPTransport
from hypothesis import given, settings
from hypothesis import strategies as st
from kombu.transport import pyamqp

from clusterkit.runtime.compat.amqp import confirms
from clusterkit.runtime.compat.amqp.publishing import BaseProducer
from clusterkit.runtime.core.publish import connecting
from clusterkit.runtime.errors import MessageTooLargeError


def frame(kind: int, channel: int, payload: bytes) -> bytes:
    return struct.pack(">BHI", kind, channel, len(payload)) + payload + b"\xce"


def method(name: tuple[int, int], kinds: str = "", *values: Any, channel: int = 1) -> bytes:
    return frame(1, channel, dumps(f"BB{kinds}", (*name, *values)))


ACK, NACK = method(spec.Basic.Ack, "Lb", 2, 0), method(spec.Basic.Nack, "Lb", 2, 0)
BLOCKED = method(spec.Connection.Blocked, "s", "low on memory", channel=0)
RETURNED = method(spec.Basic.Return, "Bsss", 312, "NO_ROUTE", "", "") + frame(
    2, 1, dumps("BBLB", (60, 0, 0, 0))
)
REFUSED = method(spec.Channel.Close, "BsBB", 403, "ACCESS_REFUSED", 60, 40) + method(spec.Channel.OpenOk)
CLOSED = method(spec.Connection.Close, "BsBB", 320, "CONNECTION_FORCED", 0, 0, channel=0)
#: Never reached: the deadline in `connected` has passed, which limits each wait to 10 ms.
TIMEOUTS = {"timeout": 3_600, "confirm_timeout": 3_600}
VALUES: tuple[Any, ...] = (
    *("", "é" * 300, "\ud800", b"\xff", None, True, 1, 1.0, False, 0, -0.0, 2**31, -(2**31), 2**64),
    *(HTTPStatus.OK, Decimal("1.5"), datetime.fromisoformat("2030-01-01T00:00:00+00:00"), {1}, [{1}]),
    *([None, None], [30, None], (), {}, {"a": {"b": [1]}}, {1: 2}, {b"a": 1}, {"x" * 256: 1}),
)


class Wire:
    """A py-amqp channel on a socket pair. Each write is recorded, and answered with the next reply."""

    def __init__(self, near: socket.socket, far: socket.socket) -> None:
        self.far, self.seen, self.replies = far, list[Any](), list[bytes]()
        self.transport = transport = TCPTransport("localhost")
        transport.sock, transport.connected = near, True
        transport._setup_transport()
        transport._write = self._write
        self.connection = connection = pyamqp.Connection(confirm_publish=True, frame_max=4_096)
        connection.transport, connection.on_blocked = transport, self.seen.append
        connection.client_properties["capabilities"] = {"connection.blocked": True}
        connection.frame_writer = frame_writer(connection, transport)
        connection.on_inbound_frame = frame_handler(connection, connection.on_inbound_method)
        self.channel = pyamqp.Channel(connection, 1)

    def _write(self, data: bytes) -> None:
        self.seen.append(bytes(data))
        if self.replies:
            self.far.sendall(self.replies.pop(0))


@contextlib.contextmanager
def connected(kind: Any, deadline: float = 0) -> Iterator[tuple[Any, Wire]]:
    near, far = socket.socketpair()
    with near, far:
        wire = Wire(near, far)
        producer = kind(wire.channel)
        wire.replies += [method(spec.Confirm.SelectOk), ACK]
        producer.publish("first", timeout=5)
        with connecting.until(SimpleNamespace(connection=wire.connection), time.monotonic() + deadline):
            yield producer, wire


def observed(
    kind: Any, before: bytes = b"", reply: bytes = ACK, *, listens: bool = False, **options: Any
) -> list[Any]:
    with connected(kind) as (producer, wire):
        if listens:
            wire.channel.events["basic_ack"].add(lambda *ack: wire.seen.append(ack))
            wire.channel.events["basic_return"].add(lambda error, *_: wire.seen.append(str(error)))
        wire.far.sendall(before)
        wire.replies.append(reply)
        try:
            outcome = producer.publish(**{"body": "text", **TIMEOUTS, **options}).ready
        except Exception as error:  # noqa: BLE001 - compared
            outcome = repr(error)
        timeout = wire.transport.sock and wire.transport.sock.gettimeout()
        return [outcome, wire.seen, wire.connection.bytes_sent, wire.connection.bytes_recv, timeout]


@pytest.mark.parametrize("name", ["body", "correlation_id", "priority", "timestamp", "header"])
def test_published_bytes_and_encoding_errors_equal_kombus(name: str) -> None:
    for value in (*VALUES, "x" * (4_000 if name == "header" else 10_000)):
        options: dict[str, Any] = {"headers": {"a": value, "é": "z"}} if name == "header" else {name: value}
        options |= {"exchange": "celery", "routing_key": name, "mandatory": bool(value), "expiration": 2}
        assert observed(BaseProducer, **options) == observed(kombu.Producer, **options), value


NESTED = st.recursive(
    st.sampled_from(VALUES) | st.text(max_size=4) | st.integers() | st.floats(),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(st.text(max_size=4), inner, max_size=3),
    max_leaves=4,
)


@settings(max_examples=200, deadline=None)
@given(
    st.dictionaries(st.text(max_size=4), NESTED, max_size=4),
    st.dictionaries(st.sampled_from(["reply_to", "priority", "timestamp"]), NESTED, max_size=1),
)
def test_encodes_generated_headers_as_py_amqp_does(headers: Any, properties: Any) -> None:
    def encoded(encode: Any) -> Any:
        try:
            return encode(Message(b"", application_headers=headers, **properties))
        except Exception as error:  # noqa: BLE001 - compared
            return repr(error)

    assert encoded(confirms.encode_properties) == encoded(Message._serialize_properties)


@pytest.mark.parametrize("listens", [False, True])
@pytest.mark.parametrize("before", [b"", BLOCKED, CLOSED, ACK], ids=["idle", "blocked", "closed", "late ack"])
def test_handles_the_brokers_frames_as_kombu_does(before: bytes, listens: bool) -> None:
    heartbeat, other_channel = frame(8, 0, b""), method(spec.Basic.Ack, "Lb", 2, 0, channel=2)
    confirmed = (ACK, RETURNED + ACK, BLOCKED + ACK, heartbeat + ACK)
    for reply in (*confirmed, NACK, BLOCKED, REFUSED, CLOSED, other_channel, ACK[:9], b""):
        expected = observed(kombu.Producer, before, reply, listens=listens)
        assert observed(BaseProducer, before, reply, listens=listens) == expected, reply


def test_usual_publish_bypasses_py_amqps_encoder_and_dispatcher(monkeypatch: pytest.MonkeyPatch) -> None:
    with connected(BaseProducer) as (producer, wire):
        monkeypatch.setattr("amqp.Message._serialize_properties", None)
        monkeypatch.setattr("amqp.Connection.drain_events", None)
        wire.replies.append(ACK)
        assert producer.publish("", headers={"id": "a", "retries": 0, "stamps": {}}, **TIMEOUTS).ready


@pytest.mark.parametrize("path", ["usual", "py-amqp's", "without poll"])
def test_headers_beyond_a_frame_are_refused_before_any_write(
    monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    if path == "without poll":
        monkeypatch.delattr(select, "poll")
    options = TIMEOUTS | ({"confirm_timeout": 5} if path == "py-amqp's" else {})
    with connected(BaseProducer) as (producer, wire):
        wire.seen.clear()
        with pytest.raises(MessageTooLargeError, match=r"have 4,077 bytes; the limit is 4,076") as caught:
            producer.publish("", headers={"a": "x" * 4_045}, **options)
        assert (wire.seen, caught.value.next_step) == ([], "pass large values as arguments")
        wire.replies.append(ACK)
        producer.publish("", headers={"a": "x" * 4_044}, **options)
        assert max(map(len, wire.seen)) == wire.connection.frame_max


def test_blocked_write_is_a_lost_connection() -> None:
    with connected(BaseProducer) as (producer, wire):
        wire.transport._write = wire.transport.sock.sendall
        with pytest.raises(RecoverableConnectionError, match="basic_publish: timed out"):
            producer.publish(bytes(2**23), **TIMEOUTS)


def test_slow_write_shortens_the_wait_for_the_confirm(monkeypatch: pytest.MonkeyPatch) -> None:
    with connected(BaseProducer, deadline=100) as (producer, wire):
        later, waits = time.monotonic() + 60, list[float]()

        def receive(_: int) -> bytes:
            waits.append(wire.transport.sock.gettimeout())
            return ACK

        clock = SimpleNamespace(monotonic=lambda: later)
        wire.transport._write = lambda _: monkeypatch.setattr(connecting, "time", clock)
        wire.transport._quick_recv = receive
        producer.publish("", **TIMEOUTS)
        assert max(waits) <= 40


@pytest.mark.parametrize("number", [errno.ETIMEDOUT, errno.ECONNRESET])
def test_failed_read_is_a_lost_connection(number: int) -> None:
    def receive(_: int) -> bytes:
        raise OSError(number, "failed")

    with connected(BaseProducer) as (producer, wire):
        wire.transport._quick_recv = receive
        with pytest.raises(ConnectionResetError):
            producer.publish("", **TIMEOUTS)
        assert not wire.transport.connected


def test_publishes_without_poll_as_under_eventlet(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(select, "poll")
    assert observed(BaseProducer) == observed(kombu.Producer)


@pytest.mark.parametrize("kind", [kombu.Producer, BaseProducer])
@pytest.mark.parametrize("auto_delete", [False, True])
def test_revived_producer_declares_on_its_new_connection(kind: Any, auto_delete: bool) -> None:
    queue, exchange = kombu.Queue("revived", auto_delete=auto_delete), kombu.Exchange("revived")
    producer = kind(None, exchange)
    for _ in range(3):
        with kombu.Connection("memory://") as connection:
            producer.revive(connection)
            assert producer.exchange.channel is producer.channel is connection.default_channel
            assert producer.connection is connection
            assert [producer.maybe_declare(queue), producer.maybe_declare(queue)] == [True, auto_delete]
    assert not exchange.is_bound
