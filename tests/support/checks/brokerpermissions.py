"""Broker operations, and which RabbitMQ user is permitted to perform each."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import amqp

from clusterkit.runtime.contract.inspection import REPLIES, ROUTING_KEY
from clusterkit.runtime.contract.queues import REVOKES


def publish(exchange: str, routing_key: str, body: str = "{}") -> Callable[[amqp.Channel], Any]:
    """Return a function that publishes a message on a channel and waits for the publisher confirm."""

    def act(channel: amqp.Channel) -> None:
        message = amqp.Message(body, content_type="application/json")
        channel.basic_publish_confirm(message, exchange=exchange, routing_key=routing_key, mandatory=True)

    return act


def bind_own_queue(exchange: str) -> Callable[[amqp.Channel], Any]:
    """Return a function that declares an exclusive queue, and binds it to ``exchange``."""
    return lambda channel: channel.queue_bind(channel.queue_declare(exclusive=True).queue, exchange, "#")


def dead_letter_to(exchange: str) -> Callable[[amqp.Channel], Any]:
    """Return a function that declares an exclusive queue whose dead letters go to ``exchange``."""
    arguments = {"x-dead-letter-exchange": exchange}
    return lambda channel: channel.queue_declare(exclusive=True, arguments=arguments)


CONTROL_QUEUE = "all@here.celery.pidbox"
ACTS: dict[str, Callable[[amqp.Channel], Any]] = {
    "delete a task queue": lambda channel: channel.queue_delete("cpu"),
    "purge a task queue": lambda channel: channel.queue_purge("cpu"),
    "take a task": lambda channel: channel.basic_get("cpu"),
    "consume a task queue": lambda channel: channel.basic_consume("cpu"),
    "consume a control queue": lambda channel: channel.basic_consume(CONTROL_QUEUE),
    "declare a queue": lambda channel: channel.queue_declare("mine", durable=True),
    "declare an exchange": lambda channel: channel.exchange_declare("mine", "topic"),
    "delete the exchange": lambda channel: channel.exchange_delete("celery"),
    "bind a queue": lambda channel: channel.queue_bind("cpu", "celery", "x"),
    "publish a task": publish("celery", "cpu"),
    "publish to another queue": publish("celery", "default"),
    "publish under an unknown key": publish("celery", "nonsense"),
    "revoke a task": publish("celery", REVOKES),
    "publish a delayed task": publish("celery_delayed_27", "0." * 27 + "1.cpu"),
    "publish under a broken delay": publish("celery_delayed_27", "0.1.cpu"),
    "publish past the topic exchange": publish("", "cpu"),
    "command one worker": publish("", CONTROL_QUEUE),
    "command all workers": publish("celery.pidbox", ""),
    "forge an event": publish("celeryev", "task.succeeded"),
    "announce a task": publish("clusterkit.sent", "task.multi"),
    "receive announcements": bind_own_queue("clusterkit.sent"),
    "dead-letter to the events": dead_letter_to("celeryev"),
    "forge an answer": publish("reply.celery.pidbox", "x"),
    "inspect workers": publish("celery", ROUTING_KEY),
    "forge an answer to a producer": publish(REPLIES, "x"),
    "receive answers as a producer": bind_own_queue(REPLIES),
    "receive the operator's answers": bind_own_queue("reply.celery.pidbox"),
    "receive commands": bind_own_queue("celery.pidbox"),
    "receive copies of tasks": bind_own_queue("celery"),
    "receive events": bind_own_queue("celeryev"),
    "dead-letter to all workers": dead_letter_to("celery.pidbox"),
    "dead-letter to one worker": dead_letter_to(""),
    "name an exchange like a reply queue": lambda channel: channel.exchange_declare("amq.gen-x", "fanout"),
    "forge a dead letter": publish("celery.dead", "cpu"),
    "read dead letters": lambda channel: channel.basic_get("celery.dead"),
    "purge failed tasks": lambda channel: channel.queue_purge("celery.failed"),
    "delete the dead letters": lambda channel: channel.queue_delete("celery.dead"),
}
#: The operations of ``ACTS`` that each role is permitted. Some still fail, but not with ACCESS_REFUSED.
WORKS: dict[str, set[str]] = {
    "producer": {"publish a task", "publish a delayed task", "announce a task", "publish to another queue"},
    "producer-web": {"publish a task", "publish a delayed task", "announce a task"},
    "producer-watch": {
        *(
            "publish a task",
            "publish a delayed task",
            "announce a task",
            "inspect workers",
            "receive answers as a producer",
        ),
    },
    "revoker": {
        "publish a task",
        "publish a delayed task",
        "announce a task",
        "publish to another queue",
        "revoke a task",
    },
    "scheduler": {"publish a task", "publish a delayed task", "announce a task", "publish to another queue"},
    "flower": {"command all workers"},
    "retry": {
        "publish a task",
        "publish to another queue",
        "read dead letters",
        "purge failed tasks",
        "forge an event",
    },
    "monitor": set(),
    # What a worker needs, plus what RabbitMQ cannot separate from that: the permission to declare a queue
    # also allows deleting it.
    "worker": {
        *("take a task", "consume a task queue", "consume a control queue", "bind a queue"),
        *("publish a task", "publish to another queue", "publish under an unknown key", "revoke a task"),
        *("forge an event", "forge an answer", "forge an answer to a producer", "inspect workers"),
        *("publish a delayed task", "publish under a broken delay"),
        *("purge a task queue", "delete a task queue", "delete the exchange"),
    },
}
