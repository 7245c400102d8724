"""Send a control command to a few worker nodes, without a copy for every other node.

Celery broadcasts each command, and the nodes that it does not name discard it. The broker writes every copy
to a replicated queue, so a question to each new node of a release would cost the square of the nodes. A
node's report in the result store says whether it accepts a command published to its own queue.
"""

import contextlib
import json
import uuid
from typing import Any
lazy from collections.abc import Collection, Mapping

import kombu
lazy from celery import Celery
lazy from redis.exceptions import RedisError

from clusterkit.runtime.contract import counters


def accepting(app: Celery, nodes: Collection[str]) -> dict[str, bool]:
    """Return whether they accept direct commands, for those ``nodes`` whose running process has reported."""
    try:
        stored = app.backend.client.mget([counters.PREFIX + node for node in nodes])
    except RedisError:
        return {}
    reports = {node: json.loads(text) for node, text in zip(nodes, stored, strict=True) if text}
    return {node: report.get("direct", False) for node, report in reports.items() if not report["final"]}


def ask(  # noqa: PLR0913 - options by name
    app: Celery,
    connection: kombu.Connection,
    command: str,
    nodes: Collection[str],
    *,
    timeout: float,
    arguments: Mapping[str, Any] | None = None,
    is_direct: bool,
) -> dict[str, Any]:
    """Send ``command`` to ``nodes``, and return the replies by node. Stop after ``timeout`` s without one.

    Set ``is_direct`` only if all nodes are `accepting`; otherwise the command is a broadcast. Raise the
    errors of ``connection``.
    """
    mailbox, ticket = app.control.mailbox, str(uuid.uuid4())  # type: ignore[attr-defined, unused-ignore]
    queue, replies = mailbox.get_reply_queue(), dict[str, Any]()
    reply_to = {"exchange": queue.exchange.name, "routing_key": queue.routing_key}
    body = {"method": command, "arguments": arguments or {}, "destination": list(nodes)}
    body |= {"ticket": ticket, "reply_to": reply_to}

    def receive(reply: dict[str, Any], message: kombu.Message) -> None:
        if message.headers.get("ticket") == ticket:  # not a late reply to an earlier command
            replies.update(reply)

    channel = connection.default_channel
    with kombu.Consumer(channel, [queue], no_ack=True, callbacks=[receive], accept=["json"]):
        producer = kombu.Producer(channel, serializer="json", auto_declare=False)
        if is_direct:
            for node in nodes:
                producer.publish(body, routing_key=mailbox.get_queue(node).name)
        else:
            producer.publish(body, exchange=mailbox.exchange, declare=[mailbox.exchange])
        with contextlib.suppress(TimeoutError):
            while len(replies) < len(nodes):
                connection.drain_events(timeout=timeout)
    return replies
