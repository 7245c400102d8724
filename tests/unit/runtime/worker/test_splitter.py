"""`Splitter` yields the same messages as py-amqp, however the bytes arrive, and leaves the rest to it."""

from __future__ import annotations

import itertools
import socket
from types import SimpleNamespace
from typing import Any

import amqp
import pytest
from amqp import serialization, spec
from amqp.method_framing import frame_handler, frame_writer
from amqp.transport import TCPTransport
from celery.worker import state
from fuzz import Fuzzed, messages
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from kombu.transport import pyamqp

from clusterkit.runtime._compat import registry, wire
from clusterkit.runtime._worker import fast_path, validation

HEARTBEAT = b"\x08\0\0\0\0\0\0\xce"


def call(body: bytes = b"[[], {}, {}]", **headers: Any) -> Fuzzed:
    return Fuzzed({"task": "short", "id": "1", "timelimit": [None, None], **headers}, body)


def frames(sent: Fuzzed, tag: int = 1, *, consumer: str = "tasks", again: bool = False) -> bytes:
    """Return the frames in which a broker delivers ``sent``."""
    written = bytearray()
    write = frame_writer(
        SimpleNamespace(frame_max=8_192, bytes_sent=0), SimpleNamespace(write=written.extend)
    )
    types = {"content_type": sent.content_type, "content_encoding": sent.content_encoding}
    message = amqp.Message(sent.body, application_headers=sent.headers, **types)
    write(
        1, 1, spec.Basic.Deliver, serialization.dumps("sLbss", (consumer, tag, again, "celery", "q")), message
    )
    return bytes(written)


def read(data: bytes, chunk: int = 50_000, *, split: bool = True, closed: bool = False) -> list[Any]:
    """Read ``data``, which arrives ``chunk`` bytes at a time. Return the deliveries and parsed messages."""
    registry.apply(registry.Role.DEAD_LETTER_READER)
    found: list[Any] = []
    connection = amqp.Connection()
    connection.transport = transport = TCPTransport("localhost")
    connection.frame_writer = print
    connection.on_inbound_frame = frame_handler(connection, connection.on_inbound_method)
    broker, transport.sock = socket.socketpair()
    with broker, transport.sock:
        transport.connected = True
        transport._setup_transport()
        wire.buffer_reads(SimpleNamespace(connection=connection, transport=SimpleNamespace()))
        channel = pyamqp.Channel(connection, 1)
        channel.is_open = True
        channel.callbacks = {"tasks": found.append, "other": lambda message: found.extend([message])}
        if split:
            consumer = SimpleNamespace(channel=channel, _receive_callback=found.append, accept=None)
            wire.Splitter(consumer, wire.Acks(print), {"short": "task"}.get, lambda *new: found.extend(new))
        for at in range(0, len(data), chunk):
            broker.sendall(data[at : at + chunk])
            if closed:
                broker.close()
            wire.read_messages(connection, None)
    return found


def content(found: Any) -> str:
    message = found.parse() if isinstance(found, wire.Delivery) else pyamqp.Message(found)
    return repr((message.delivery_info, message.properties, message.body))


@settings(max_examples=100, deadline=None, suppress_health_check=list(HealthCheck))
@given(st.lists(messages("short"), min_size=1, max_size=3), st.integers(5, 2_000))
def test_yields_the_same_messages_as_py_amqp(sent: list[Fuzzed], chunk: int) -> None:
    data = HEARTBEAT.join(map(frames, sent, itertools.count(1)))
    assert list(map(content, read(data, chunk))) == list(map(content, read(data, split=False)))


@settings(max_examples=200, deadline=None, suppress_health_check=list(HealthCheck))
@given(messages("short"))
def test_a_pool_process_runs_no_message_that_the_main_process_would_refuse_or_hold(sent: Fuzzed) -> None:
    (found,) = read(frames(sent))
    if not isinstance(found, wire.Delivery):
        return
    shared = fast_path.Shared({"application/json"}, {"short"}, '"pid":1', 1)
    if fast_path.parse(shared, [(found.type, found.header, found.body, found.route, 0.0, True)]) != [None]:
        validation.check(message := found.parse())
        assert not any(map(message.headers.get, ("eta", "expires")))
        assert not any(message.headers.get("timelimit") or ())


def test_takes_a_message_that_arrives_in_two_parts() -> None:
    data = frames(call())
    assert {type(read(data, chunk)[0]) for chunk in range(11, len(data))} == {wire.Delivery}


SPECIAL = {
    "redelivered": frames(call(), again=True),
    "other consumer": frames(call(), consumer="other"),
    "other task": frames(call(task="long")),
    "eta": frames(call(eta="2030-01-01T00:00:00")),
    "expires": frames(call(expires="2030-01-01T00:00:00")),
    "time limit": frames(call(timelimit=[5, None])),
    "compressed": frames(call(compression="application/x-gzip")),
    "revoked": frames(call(id="revoked")),
    "no body": frames(call(b"")),
    "several frames": frames(call(b" " * 10_000)),
    "large": frames(call(b" " * 40_000)),
}


@pytest.mark.parametrize("kind", SPECIAL)
def test_leaves_a_special_message_to_py_amqp(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state, "revoked", {"revoked"})
    assert list(map(type, read(SPECIAL[kind] + frames(call(), 2)))) == [amqp.Message, wire.Delivery]


def test_a_connection_that_closes_within_a_message_is_lost() -> None:
    with pytest.raises(ConnectionResetError):
        read(frames(call())[:-3], closed=True)


def test_no_cumulative_ack_covers_an_unfinished_delivery_or_its_parsed_form() -> None:
    first, second, third, fourth = read(b"".join(frames(call(), tag) for tag in range(1, 5)))
    acks = first.splitter.acks

    def sent_for(*done: Any) -> list[tuple[int, ...]]:
        assert all(map(acks.add, done))
        return [wire._ACK_FRAME.unpack(frame)[5:7] for frame in acks._frames()]

    assert sent_for(second) == [(2, False)]
    first.replace_with(message := first.parse())
    assert sent_for(third) == [(3, False)]
    assert sent_for(message, fourth) == [(4, True)]
