"""Sends read-only control commands as a producer, which may not use Celery's control exchanges.

The command goes through the task exchange. RabbitMQ checks its routing key, and the worker decides which
commands that key allows (`_worker.node.inspection`). The replies go to a queue that only the caller's
connection can use, under a random key. docs/decisions/0007-tls-and-permissions.md has the alternatives.

This file must not import clusterkit: `producer export` copies it into programs that have only Celery.
"""

from __future__ import annotations

import contextlib
import uuid
from typing import TYPE_CHECKING, Any, Final

import kombu
from kombu.matcher import match
from kombu.utils.functional import maybe_list

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

#: The routing key of the commands. With a dot, the binding of a queue named `inspect` would match it.
ROUTING_KEY: Final = "clusterkit:inspect"
#: The exchange of the replies. It is a direct exchange, so no binding can match the keys of other callers.
REPLIES: Final = "clusterkit.replies"
#: Command -> the arguments that it may have. Celery's own class of `inspect` commands is not safe: `conf` and
#: `report` show settings, `hello` revokes tasks, and `registered` can show any attribute of a task.
COMMANDS: Final[dict[str, tuple[str, ...]]] = {
    **dict.fromkeys(("ping", "stats", "clock", "active_queues", "reserved", "scheduled", "revoked"), ()),
    "active": ("safe",),
    "query_task": ("ids",),
    "registered": ("builtins",),
}


def ask(  # noqa: PLR0913 - the options of `Control.broadcast`
    app: Any,
    connection: kombu.Connection,
    command: str,
    arguments: Mapping[str, Any] | None,
    destination: Sequence[str] | None,
    *,
    timeout: float | None = 1.0,
    limit: int | None = None,
    callback: Callable[[Any], Any] | None = None,
    pattern: str | None = None,
    matcher: str | None = None,
    **_: Any,
) -> list[dict[str, Any]]:
    """Send one of `COMMANDS` to the workers, and return ``[{node: reply}, ...]``.

    Stop after ``limit`` replies, or after ``timeout`` seconds without one.

    Raises:
        amqp.exceptions.AccessRefused: the producer lacks the permission `inspect`.
    """
    key, destination = uuid.uuid4().hex, maybe_list(destination)
    limit = limit or len(destination or ())
    replies: list[dict[str, Any]] = []

    def on_reply(body: dict[str, Any], _message: Any) -> None:
        # Matched here, because a worker must not evaluate a producer's regular expression.
        if destination or not (pattern and matcher) or all(match(node, pattern, matcher) for node in body):
            replies.append(body)
            if callback:
                callback(body)

    with connection.channel() as channel:
        name = channel.queue_declare("", exclusive=True, auto_delete=True).queue
        channel.queue_bind(name, REPLIES, key)
        queue = kombu.Queue(name, no_declare=True)
        kombu.Consumer(channel, [queue], no_ack=True, callbacks=[on_reply], accept=["json"]).consume()
        app.amqp.Producer(connection, auto_declare=False).publish(
            {"method": command, "arguments": arguments or {}, "destination": destination, "reply_key": key},
            exchange="celery",  # the cluster's, whatever the app's `task_default_exchange` is
            routing_key=ROUTING_KEY,
            serializer="json",
        )
        with contextlib.suppress(TimeoutError):
            while not limit or len(replies) < limit:
                connection.drain_events(timeout=timeout)
    return replies
