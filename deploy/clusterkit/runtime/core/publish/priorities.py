"""Adapts task priorities to the broker's version."""

from __future__ import annotations

import functools
import warnings
from typing import Any

from clusterkit.runtime.compat import internals
from clusterkit.runtime.compat.amqp import confirms
from clusterkit.runtime.contract.queues import DELAY
from clusterkit.runtime.core.config import capabilities


def fitted(priority: int | None, connection: Any, routing_key: str) -> int | None:
    """Return ``priority``, or None if the message must be published without a priority.

    The priority is dropped only for a message with a countdown or ETA, which is recognised by its
    ``routing_key``. On some RabbitMQ versions, giving that message a priority would make other delayed
    messages late. The version is read from the py-amqp ``connection``.

    Warn once per process if the broker does not support priorities at all.
    """
    version = getattr(connection, "server_properties", {}).get("version", "")
    if not priority or not version:
        return priority
    broker = capabilities.of(version)
    if not broker.priorities:
        _warn(version)
        return priority  # harmless, and the task can read it from its request
    return None if DELAY.search(routing_key) and not broker.priorities_with_delays else priority


def without(head: bytes) -> bytes:
    """Return the encoded AMQP properties ``head`` with the priority property removed."""
    message = internals.decode_properties(head)
    del message.properties["priority"]
    return confirms.encode_properties(message)


@functools.cache
def _warn(version: str) -> None:
    warnings.warn(
        f"the priority of a task is ignored: quorum queues have no priorities in RabbitMQ {version} (4.0 has"
        " two, 4.3 has 32). Give urgent tasks their own queue and worker node (docs/howto/queues.md)",
        stacklevel=2,
    )
