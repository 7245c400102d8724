"""What a task's priority becomes at the broker, by the broker's version."""

from __future__ import annotations

import functools
import warnings
from typing import Any

from clusterkit.runtime._compat import internals
from clusterkit.runtime._config import capabilities
from clusterkit.runtime._config.queues import DELAY


def fitted(priority: int | None, connection: Any, routing_key: str) -> int | None:
    """Return the priority to send a message with; ``connection`` is py-amqp's.

    None for a delayed one, where it would hold up others until it is due itself. Warns, once in a process, if
    the broker ignores priorities.
    """
    version = getattr(connection, "server_properties", {}).get("version", "")
    if not priority or not version:
        return priority
    broker = capabilities.of(version)
    if not broker.priorities:
        _warn(version)
        return priority  # it holds up nothing there, and the task sees it in its request
    return None if DELAY.search(routing_key) and not broker.priorities_with_delays else priority


def without(head: bytes) -> bytes:
    """Return a message's properties and headers, as they are sent, without its priority."""
    message = internals.decode_properties(head)
    del message.properties["priority"]
    return internals.encode_properties(message)


@functools.cache
def _warn(version: str) -> None:
    warnings.warn(
        f"the priority of a task is ignored: RabbitMQ {version} has none for quorum queues, 4.0 has two, and"
        " 4.3 has 32. Give urgent tasks a queue and a worker node of their own (docs/howto/scale.md)",
        stacklevel=2,
    )
