"""The worker pings the broker, and disconnects if it gets no reply."""

from __future__ import annotations

import socket
from types import SimpleNamespace
from typing import Any

import amqp
import pytest
from amqp import spec
from amqp.exceptions import RecoverableConnectionError
from amqp.transport import TCPTransport
from celery import bootsteps

from clusterkit.runtime.worker.receive import broker_liveness
from clusterkit.runtime.worker.receive.broker_liveness import Pinger


@pytest.fixture
def sent() -> list[Any]:
    """The AMQP methods that were sent to the broker."""
    return []


@pytest.fixture
def sockets() -> Any:
    """The two sockets of a connection."""
    ours, theirs = socket.socketpair()
    ours.settimeout(60)
    with ours, theirs:
        yield ours, theirs


@pytest.fixture
def consumer(sent: list[Any], sockets: tuple[socket.socket, socket.socket]) -> Any:
    return SimpleNamespace(
        blueprint=SimpleNamespace(state=bootsteps.RUN),
        connection=SimpleNamespace(connected=True, connection=SimpleNamespace(bytes_recv=1, sock=sockets[0])),
        connection_errors=(OSError,),
        event_dispatcher=None,
        task_consumer=SimpleNamespace(
            channel=SimpleNamespace(send_method=lambda method, *_: sent.append(method))
        ),
    )


def test_keeps_the_connection_while_the_broker_answers_pings(
    consumer: Any, sent: list[Any], sockets: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(broker_liveness, "_REPLY_TIMEOUT", 0)
    pinger = Pinger(consumer)
    for _ in range(3):
        pinger.check()
        consumer.connection.connection.bytes_recv += 1
    assert sent == [spec.Channel.Flow] * 3
    sockets[1].sendall(b"a task")
    assert sockets[0].recv(10) == b"a task"


def test_closes_the_connection_when_a_ping_times_out(
    consumer: Any, sent: list[Any], sockets: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    pinger = Pinger(consumer)
    pinger.check()
    pinger.check()
    assert sent == [spec.Channel.Flow], "no second ping before the timeout"
    monkeypatch.setattr(broker_liveness, "_REPLY_TIMEOUT", 0)
    pinger.check()
    assert sockets[0].recv(10) == b""


@pytest.fixture
def connection(consumer: Any, sockets: Any, monkeypatch: pytest.MonkeyPatch) -> amqp.Connection:
    """A py-amqp connection to an unresponsive broker, with a reply timeout of 10 ms."""
    monkeypatch.setattr(broker_liveness, "_REPLY_TIMEOUT", 0.01)
    transport = TCPTransport("localhost")
    transport.sock = sockets[0]
    transport._setup_transport()
    connection = amqp.Connection()
    connection.transport = transport
    broker_liveness.limit_waits(SimpleNamespace(connection=connection), consumer)
    return connection


def test_a_synchronous_call_times_out_if_the_broker_does_not_reply(
    connection: amqp.Connection, sockets: Any
) -> None:
    with pytest.raises(RecoverableConnectionError, match=r"has not answered for 0\.01 s"):
        connection.wait(spec.Connection.CloseOk)
    assert sockets[1].recv(10) == b"", "the connection is closed"


def test_a_caller_can_wait_longer_for_a_reply(connection: amqp.Connection) -> None:
    with (
        broker_liveness.reply_timeout(0.02),
        pytest.raises(RecoverableConnectionError, match=r"has not answered for 0\.02 s"),
    ):
        connection.wait(spec.Connection.CloseOk)


def test_a_socket_timeout_that_is_set_later_takes_precedence(
    connection: amqp.Connection, sockets: Any
) -> None:
    sockets[0].settimeout(0.01)
    with pytest.raises(TimeoutError):
        connection.wait(spec.Connection.CloseOk)
