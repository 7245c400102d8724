"""Sends read-only control commands as a producer, in place of Celery's `Control.broadcast`."""

from __future__ import annotations

import contextlib
import uuid
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import kombu
from kombu.matcher import match
from kombu.utils.functional import maybe_list

from clusterkit.runtime.contract import inspection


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
    """Send one of `inspection.COMMANDS` to the workers, and return ``[{node: reply}, ...]``.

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

    connection.connect()  # `channel` does not reopen a pooled connection that a failed publish has closed
    with connection.channel() as channel:
        name = channel.queue_declare("", exclusive=True, auto_delete=True).queue
        channel.queue_bind(name, inspection.REPLIES, key)
        queue = kombu.Queue(name, no_declare=True)
        kombu.Consumer(channel, [queue], no_ack=True, callbacks=[on_reply], accept=["json"]).consume()
        app.amqp.Producer(connection, auto_declare=False).publish(
            {"method": command, "arguments": arguments or {}, "destination": destination, "reply_key": key},
            exchange="celery",  # the cluster's, whatever the app's `task_default_exchange` is
            routing_key=inspection.ROUTING_KEY,
            serializer="json",
        )
        with contextlib.suppress(TimeoutError):
            while not limit or len(replies) < limit:
                connection.drain_events(timeout=timeout)
    return replies
