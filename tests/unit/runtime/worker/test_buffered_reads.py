"""A gevent or eventlet loop waits for one frame, then dispatches those that are already buffered."""

from __future__ import annotations

import errno
import socket
from collections.abc import Iterator
from types import SimpleNamespace

import amqp
import pytest
from amqp.method_framing import frame_handler
from amqp.transport import TCPTransport

from clusterkit.runtime.compat.amqp import wire

#: connection.unblocked: a method frame on channel 0 that has no arguments.
FRAME = b"\x01\x00\x00\x00\x00\x00\x04\x00\x0a\x00\x3d\xce"


class Wire:
    """A py-amqp connection with buffered reads, which counts the frames that it has dispatched."""

    def __init__(self, broker: socket.socket, worker: socket.socket) -> None:
        self.broker, self.dispatched = broker, 0
        self.connection = amqp.Connection(on_unblocked=self._count)
        self.connection.transport = transport = TCPTransport("localhost")
        self.connection.frame_writer = print
        self.connection.on_inbound_frame = frame_handler(self.connection, self.connection.on_inbound_method)
        transport.sock, transport.connected = worker, True
        transport._setup_transport()
        self.closes = False
        self._kombu = SimpleNamespace(connection=self.connection, transport=SimpleNamespace())
        wire.buffer_reads(self._kombu)

    def _count(self) -> None:
        self.dispatched += 1
        self.connection.transport.connected = not self.closes

    def drain(self, sent: bytes) -> int:
        """Run one iteration of the loop after the broker has ``sent`` data; return the frames so far."""
        self.broker.sendall(sent)
        self._kombu.transport.drain_events(self.connection, timeout=60)
        return self.dispatched


@pytest.fixture
def line(monkeypatch: pytest.MonkeyPatch) -> Iterator[Wire]:
    monkeypatch.setattr(wire, "_MAX_DRAIN_TIME", 60.0)
    broker, worker = socket.socketpair()
    with broker, worker:
        yield Wire(broker, worker)


def test_dispatches_all_complete_buffered_frames(line: Wire) -> None:
    assert line.drain(FRAME * 3 + FRAME[:-1]) == 3
    assert line.drain(FRAME[-1:]) == 4


def test_stops_dispatching_when_the_connection_closes(line: Wire) -> None:
    line.closes = True
    assert line.drain(FRAME * 3) == 1


def test_stops_dispatching_at_the_time_limit(line: Wire, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wire, "_MAX_DRAIN_TIME", 0.0)
    assert line.drain(FRAME * 3) == 1


@pytest.mark.parametrize(
    ("code", "raised", "connected"),
    [(errno.ETIMEDOUT, ConnectionResetError, False), (None, TimeoutError, True)],
)
def test_a_kernel_timeout_closes_the_connection_but_a_read_timeout_does_not(
    code: int | None, raised: type[OSError], connected: bool
) -> None:
    def receive(_size: int) -> bytes:
        raise TimeoutError(code, "timed out")

    connection = amqp.Connection()
    transport = connection.transport = TCPTransport("localhost")
    connection.frame_writer = print
    with socket.socket() as transport.sock:
        transport.connected, transport._quick_recv = True, receive
        wire.buffer_reads(SimpleNamespace(connection=connection, transport=SimpleNamespace()))
        with pytest.raises(raised):
            transport.read_frame()
    assert transport.connected is connected
