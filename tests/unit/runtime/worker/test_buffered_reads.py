"""A gevent or eventlet loop waits for one frame, then dispatches those that are already buffered."""

from __future__ import annotations

import errno
import socket
from types import SimpleNamespace
from typing import Any

import amqp
import pytest
from amqp.transport import TCPTransport

from clusterkit.runtime._compat import wire

FRAME = b"\x01\x00\x01\x00\x00\x00\x02ab\xce"


class Connection:
    """A connection with buffered data, in which each frame is one event."""

    connected = True

    def __init__(self, read: bytes) -> None:
        self.transport = SimpleNamespace(_read_buffer=read)
        self.waits: list[float | None] = []

    def drain_events(self, timeout: float | None) -> None:
        self.waits.append(timeout)
        self.transport._read_buffer = self.transport._read_buffer[len(FRAME) :]

    def blocking_read(self) -> None:
        self.drain_events(None)


def drain(read: bytes, **state: Any) -> Connection:
    connection = Connection(read)
    vars(connection).update(state)
    wire._drain_events(connection, timeout=2)
    return connection


def test_dispatches_all_complete_buffered_frames() -> None:
    connection = drain(FRAME * 3 + FRAME[:-1])
    assert connection.waits == [2, None, None]
    assert connection.transport._read_buffer == FRAME[:-1]


def test_stops_dispatching_when_the_connection_closes() -> None:
    assert drain(FRAME * 3, connected=False).waits == [2]


def test_stops_dispatching_at_the_time_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wire, "_MAX_DRAIN_TIME", 0.0)
    assert drain(FRAME * 3).waits == [2]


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
