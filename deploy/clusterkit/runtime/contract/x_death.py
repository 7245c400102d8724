"""Reads the `x-death` header that RabbitMQ adds to a dead-lettered message."""

from __future__ import annotations

from typing import Any, Final

from clusterkit.runtime.contract.headers import DEATHS, SENT

#: The name of the dead-letter exchange and queue.
DEAD_LETTERS: Final = "celery.dead"
#: Gets a copy of each dead-lettered message, for `services.deadletter_notifier`.
NOTIFICATIONS: Final = "celery.dead.notices"
#: RabbitMQ 4.0 drops a message after 20 deliveries by default, and listing a dead-lettered message counts
#: as a delivery. 3.10 does not support 4.0's -1 (unlimited), so use a limit that is never reached.
UNLIMITED_DELIVERIES: Final = 2**31 - 1
#: RabbitMQ's dead-letter reasons.
REASONS: Final = ("rejected", "delivery_limit", "expired", "maxlen")
#: The headers that RabbitMQ adds when it dead-letters a message, which includes each step of a delay.
HEADERS: Final = frozenset(
    {"x-death"}
    | {f"x-{end}-death-{what}" for end in ("first", "last") for what in ("exchange", "queue", "reason")}
)
#: `HEADERS`, and the headers in which RabbitMQ counts deliveries. A republished copy must not have them.
BROKER_HEADERS: Final = HEADERS | {"x-delivery-count", "x-acquired-count"}


def last_death(headers: dict[str, Any]) -> dict[str, Any]:
    """Return the `x-death` entry of the most recent dead-lettering, or {} if there is none.

    Passing through a delay queue also adds an entry. RabbitMQ lists the newest entry first.
    """
    deaths = headers.get("x-death")
    valid = [death for death in deaths if isinstance(death, dict)] if isinstance(deaths, list) else []
    last = headers.get("x-last-death-queue")
    return next((death for death in valid if death.get("queue") == last), valid[0] if valid else {})


def times(headers: dict[str, Any]) -> int:
    """Return how many times a message was dead-lettered, including before an operator replayed it."""
    return _number(last_death(headers).get("count"), 1) + _number(headers.get(DEATHS), 0)


def identity(task_id: str, headers: dict[str, Any]) -> str:
    """Return a key that distinguishes a dead letter from other dead letters with the same task id.

    The key consists of the task id, the time of publishing (if known) and the time of dead-lettering.
    """
    sent = headers.get(SENT)
    return f"{task_id}:{sent if isinstance(sent, float) else ''}:{last_death(headers).get('time')}"


def _number(value: Any, default: int) -> int:
    return value if isinstance(value, int) else default
