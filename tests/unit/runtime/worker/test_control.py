"""Control commands: replicated queues, and reconnecting on gevent and eventlet."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import kombu.pidbox
import pytest
from amqp.exceptions import InternalError, RecoverableConnectionError
from celery import Celery
from kombu import Exchange, Queue

from clusterkit.runtime.configuration import protect
from clusterkit.runtime.contract.inspection import COMMANDS, REPLIES, ROUTING_KEY
from clusterkit.runtime.contract.queues import REVOKES
from clusterkit.runtime.worker import control
from clusterkit.runtime.worker.consumer import Consumer
from tests.support.fakes.steppedworker import Start


def test_a_worker_nodes_control_queue_is_a_quorum_queue() -> None:
    app = protect(Celery("test"))
    queue = app.control.mailbox.get_queue("cpu@h1")
    assert queue.queue_arguments == {"x-queue-type": "quorum"}
    assert queue.expires == 86_400, "it must outlive a broker node's restart"
    assert (queue.name, queue.durable, queue.exclusive) == ("cpu@h1.celery.pidbox", True, False)


def test_the_reply_queue_is_declared_before_each_command() -> None:
    queue = protect(Celery("test")).control.mailbox.get_reply_queue()
    assert (queue.can_cache_declaration, queue.queue_arguments) == (False, {"x-expires": 10_000})


def test_the_task_exchange_accepts_only_revokes_and_sends_no_reply() -> None:
    done: list[str] = []
    handlers = {name: lambda _, name=name: done.append(name) for name in ("revoke", "cancel_consumer")}
    state = SimpleNamespace(consumer=SimpleNamespace(synchronize=lambda: None))
    node = protect(Celery("test")).control.mailbox.Node("cpu@h1", state, handlers=handlers)

    def arrives(exchange: str, method: str, key: str = REVOKES, **more: Any) -> list[str]:
        message = SimpleNamespace(headers={}, delivery_info={"exchange": exchange, "routing_key": key})
        node.handle_message({"method": method, "arguments": {}, "destination": None, **more}, message)
        return done

    assert arrives("celery", "cancel_consumer") == []
    assert arrives("celery", "revoke", "cpu") == arrives("celery_delayed_27", "revoke") == []
    # A reply would fail, because this node has no connection.
    assert arrives("celery", "revoke", reply_to={"exchange": "", "routing_key": "cpu"}) == ["revoke"]
    assert arrives("", "cancel_consumer", "cpu") == ["revoke"], "its header CC has named the control queue"
    assert arrives("celery.pidbox", "cancel_consumer") == ["revoke", "cancel_consumer"]
    assert arrives("", "revoke", "cpu@h1.celery.pidbox") == ["revoke", "cancel_consumer", "revoke"]


@pytest.mark.parametrize("command", sorted(COMMANDS.keys() - {"stats"}))  # `stats` needs a started worker
def test_answers_each_read_only_command_as_celery_sends_it(start_worker: Start, command: str) -> None:
    consumer, key = start_worker("threads").consumer, "0" * 32
    consumer.task_consumer = None
    node, inspect = control.Pidbox(consumer).node, consumer.app.control.inspect()
    delivery = SimpleNamespace(delivery_info={"exchange": "celery", "routing_key": ROUTING_KEY})

    def deliver(method: str, **arguments: Any) -> None:
        body = {"method": method, "arguments": arguments, "destination": None, "reply_key": key}
        node.handle_message(body, delivery)

    inspect._request = deliver
    with consumer.app.connection_for_write() as connection:
        replies = Queue("replies", Exchange(REPLIES), key)(connection)
        replies.declare()
        getattr(inspect, command)()
        assert "error" not in replies.get(no_ack=True).payload[node.hostname]


def test_replaces_celerys_control_bootstep() -> None:
    steps = Consumer.Blueprint.default_steps
    assert "clusterkit.runtime.worker.control:ControlStep" in steps
    assert "celery.worker.consumer.control:Control" not in steps


@pytest.mark.parametrize(("connected", "attempts"), [(True, 4), (False, 1)])
def test_the_control_listener_reconnects_unless_the_worker_has_disconnected(
    start_worker: Start, monkeypatch: pytest.MonkeyPatch, connected: bool, attempts: int
) -> None:
    monkeypatch.setattr(control, "_RECONNECT_DELAY", 0)
    consumer = start_worker("gevent").consumer
    connect, made = consumer.connection_for_read, list[int]()
    consumer.connection = connect() if connected else None

    def connect_at_the_fourth_attempt() -> Any:
        made.append(1)
        if len(made) < 4:
            raise RecoverableConnectionError("the broker went away")
        consumer.connection = None  # ends the loop once it listens
        return connect()

    monkeypatch.setattr(consumer, "connection_for_read", connect_at_the_fourth_attempt)
    pidbox = control.ReconnectingPidbox(consumer)
    pidbox.loop(consumer)
    assert (len(made), pidbox.consumer is not None) == (attempts, connected)


@pytest.mark.parametrize(
    ("error", "text", "is_kept"),
    [
        (InternalError, "timed out consuming from quorum queue '{}' in vhost 'test'", False),
        (InternalError, "failed consuming from quorum queue '{}' in vhost 'test': noproc", True),
        (InternalError, "timed out consuming from quorum queue 'default' in vhost 'test'", True),
        (RecoverableConnectionError, "the broker has not answered for 70 s; reconnecting", True),
    ],
)
def test_a_control_queue_is_deleted_only_if_the_broker_times_out_on_it(
    start_worker: Start, monkeypatch: pytest.MonkeyPatch, error: type[Exception], text: str, is_kept: bool
) -> None:
    consumer = start_worker("threads").consumer
    consumer.connection = connection = consumer.connection_for_read()
    step = control.ControlStep(consumer)
    name = step.box.node.mailbox.get_queue(step.box.node.hostname).name

    def listen(*_: Any, **__: Any) -> None:
        raise error(text.format(name))

    monkeypatch.setattr(kombu.pidbox.Node, "listen", listen)
    with pytest.raises(error):  # Celery then reconnects
        step.start(consumer)
    assert (name in connection.default_channel.queues) is is_kept


def test_broadcast_takes_celerys_positional_arguments() -> None:
    app = protect(Celery("test", broker="memory://"))
    assert app.control.broadcast("ping", None, None, None, False) is None
    assert app.control.broadcast("ping", None, None, None, True, 0.01) == []
