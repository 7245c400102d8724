"""A py-amqp connection whose peer is a socket that a test writes frames to."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import amqp
from amqp import serialization, spec
from amqp.method_framing import frame_handler, frame_writer
from amqp.transport import TCPTransport
from kombu.transport import pyamqp

from clusterkit.runtime.compat.amqp import wire
from tests.support.inputs.malformed_messages import Fuzzed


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


@contextlib.contextmanager
def connected() -> Iterator[tuple[socket.socket, Any]]:
    """Yield the broker's end of a connection, and an open channel on the worker's end."""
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
        yield broker, channel
