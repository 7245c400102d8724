"""A turn of a loop of greenlets takes what came together, and waits for nothing but the first."""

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
    """One that has read ahead, and of whose frames each is an event."""

    connected = True

    def __init__(self, read: bytes) -> None:
        self.transport = SimpleNamespace(_read_buffer=read)
        self.waits: list[float | None] = []

    def drain_events(self, timeout: float | None) -> None:
        self.waits.append(timeout)
        self.transport._read_buffer = self.transport._read_buffer[len(FRAME) :]

    def blocking_read(self) -> None:
        self.drain_events(None)


def turn(read: bytes, **state: Any) -> Connection:
    connection = Connection(read)
    vars(connection).update(state)
    wire._drain_events(connection, timeout=2)
    return connection


def test_a_turn_takes_all_whole_frames_that_were_read() -> None:
    connection = turn(FRAME * 3 + FRAME[:-1])
    assert connection.waits == [2, None, None]
    assert connection.transport._read_buffer == FRAME[:-1]


def test_a_turn_ends_with_its_connection() -> None:
    assert turn(FRAME * 3, connected=False).waits == [2]


def test_a_turn_ends_when_its_time_is_over(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wire, "_MAX_DRAIN_TIME", 0.0)
    assert turn(FRAME * 3).waits == [2]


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
