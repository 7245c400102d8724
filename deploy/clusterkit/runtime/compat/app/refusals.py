"""Explains or avoids the broker's refusals when an app uses py-amqp itself."""

from __future__ import annotations

from typing import Any, Final

from amqp import channel, exceptions

from clusterkit.runtime.contract import app_queues

#: The transport option with the queues that the connection's user may declare only passively.
PASSIVE_QUEUES: Final = "clusterkit_passive_queues"


def patch_access_refused() -> None:
    """Add advice to the text of a channel's ``AccessRefused``. The exception keeps its class."""

    def error_for_code(code: int, text: Any, *args: Any) -> Any:
        is_refusal = code == exceptions.AccessRefused.code and isinstance(text, str)
        return exceptions.error_for_code(code, app_queues.explained(text) if is_refusal else text, *args)

    channel.error_for_code = error_for_code


def patch_queue_declare() -> None:
    """Declare the `PASSIVE_QUEUES` of a connection passively."""
    declare = channel.Channel.queue_declare

    def queue_declare(self: Any, queue: str = "", *args: Any, **options: Any) -> Any:
        client = getattr(self.connection, "client", None)  # kombu's connection
        if client and queue in client.transport_options.get(PASSIVE_QUEUES, ()):
            return declare(self, queue, passive=True)
        return declare(self, queue, *args, **options)

    channel.Channel.queue_declare = queue_declare
