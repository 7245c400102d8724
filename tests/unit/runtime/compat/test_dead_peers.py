"""Detection of dead broker connections."""

from __future__ import annotations

import errno
import socket
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any

import amqp
import pytest
from amqp.transport import SSLTransport, TCPTransport

from clusterkit.runtime.compat.amqp import dead_peers


@pytest.fixture(params=[TCPTransport, SSLTransport])
def transport(request: pytest.FixtureRequest) -> Any:
    dead_peers.patch_dead_connections()
    dead_peers.patch_dead_connections()
    made = request.param("localhost", ssl={}) if request.param is SSLTransport else request.param("localhost")
    made.connected = True
    return made


def failing(error: OSError) -> Any:
    def fail(*_: Any) -> None:
        raise error

    return fail


def test_kernel_timeout_is_a_lost_connection(transport: Any) -> None:
    gone = failing(TimeoutError(errno.ETIMEDOUT, "Connection timed out"))
    transport._quick_recv = transport._write = gone
    with pytest.raises(ConnectionResetError, match="is unresponsive"):
        transport.read_frame()
    assert not transport.connected
    with pytest.raises(ConnectionResetError):
        transport.write(b"a heartbeat")


def test_read_timeout_keeps_the_connection(transport: Any) -> None:
    transport._quick_recv = transport._write = failing(TimeoutError("timed out"))
    transport.sock = SimpleNamespace(gettimeout=lambda: 2, settimeout=lambda _: None)
    with pytest.raises(TimeoutError), transport.having_timeout(2):
        transport.read_frame()
    assert transport.connected


def test_unresponsive_broker_address_is_tried_last(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    dead_peers.patch_dead_connections()
    monkeypatch.setattr(dead_peers, "_failed_at", {})
    with ExitStack() as stack:
        first = stack.enter_context(socket.create_server(("127.0.0.2", 0)))
        port = first.getsockname()[1]
        second = stack.enter_context(socket.create_server(("127.0.0.3", port)))
        resolve = socket.getaddrinfo

        def both(host: str, *args: Any, **options: Any) -> list[Any]:
            hosts = ["127.0.0.2", "127.0.0.3"] if host == "brokers.internal" else [host]
            return [entry for each in hosts for entry in resolve(each, *args, **options)]

        monkeypatch.setattr(socket, "getaddrinfo", both)
        for expected in (first, second, first):
            with pytest.raises(TimeoutError):
                amqp.Connection(f"brokers.internal:{port}", connect_timeout=0.2).connect()
            expected.settimeout(60)
            expected.accept()[0].close()
