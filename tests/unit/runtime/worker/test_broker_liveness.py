"""A broker that says nothing is asked, and left when it does not answer."""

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

from clusterkit.runtime._worker import broker_liveness
from clusterkit.runtime._worker.broker_liveness import Pinger


@pytest.fixture
def asked() -> list[Any]:
    """What the broker was asked."""
    return []


@pytest.fixture
def ends() -> Any:
    """Both ends of a connection."""
    ours, theirs = socket.socketpair()
    ours.settimeout(60)
    with ours, theirs:
        yield ours, theirs


@pytest.fixture
def consumer(asked: list[Any], ends: tuple[socket.socket, socket.socket]) -> Any:
    return SimpleNamespace(
        blueprint=SimpleNamespace(state=bootsteps.RUN),
        connection=SimpleNamespace(connected=True, connection=SimpleNamespace(bytes_recv=1, sock=ends[0])),
        connection_errors=(OSError,),
        event_dispatcher=None,
        task_consumer=SimpleNamespace(
            channel=SimpleNamespace(send_method=lambda method, *_: asked.append(method))
        ),
    )


def test_one_that_answers_is_asked_now_and_then_and_kept(
    consumer: Any, asked: list[Any], ends: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(broker_liveness, "_REPLY_TIMEOUT", 0)
    pinger = Pinger(consumer)
    for _ in range(3):
        pinger.check()
        consumer.connection.connection.bytes_recv += 1
    assert asked == [spec.Channel.Flow] * 3
    ends[1].sendall(b"a task")
    assert ends[0].recv(10) == b"a task"


def test_who_reads_a_connection_that_nobody_answers_on_is_told_that_it_ended(
    consumer: Any, asked: list[Any], ends: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    pinger = Pinger(consumer)
    pinger.check()
    pinger.check()
    assert asked == [spec.Channel.Flow], "it has its time for an answer"
    monkeypatch.setattr(broker_liveness, "_REPLY_TIMEOUT", 0)
    pinger.check()
    assert ends[0].recv(10) == b""


@pytest.fixture
def connection(consumer: Any, ends: Any, monkeypatch: pytest.MonkeyPatch) -> amqp.Connection:
    """A connection of py-amqp to a broker that says nothing, on which the consumer waits for answers."""
    monkeypatch.setattr(broker_liveness, "_REPLY_TIMEOUT", 0.01)
    transport = TCPTransport("localhost")
    transport.sock = ends[0]
    transport._setup_transport()
    connection = amqp.Connection()
    connection.transport = transport
    broker_liveness.limit_waits(SimpleNamespace(connection=connection), consumer)
    return connection


def test_who_needs_an_answer_does_not_wait_for_it_for_ever(connection: amqp.Connection, ends: Any) -> None:
    with pytest.raises(RecoverableConnectionError, match=r"has not answered for 0\.01 s"):
        connection.wait(spec.Connection.CloseOk)
    assert ends[1].recv(10) == b"", "the connection is given up"


def test_a_time_out_that_the_socket_gets_later_counts(connection: amqp.Connection, ends: Any) -> None:
    ends[0].settimeout(0.01)
    with pytest.raises(TimeoutError):
        connection.wait(spec.Connection.CloseOk)
