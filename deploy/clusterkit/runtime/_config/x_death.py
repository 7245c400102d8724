"""What RabbitMQ writes into a message that it moves to the dead letters."""

from __future__ import annotations

from typing import Any, Final

from clusterkit.runtime._config.counters import SENT

#: Exchange and queue of dead letters.
DEAD_LETTERS: Final = "celery.dead"
#: The queue that gets each dead letter as well, until its caller has been told (`runtime.services.deadletter_notifier`).
NOTICES: Final = "celery.dead.notices"
#: The broker's words for why a message dies.
REASONS: Final = ("rejected", "delivery_limit", "expired", "maxlen")
#: How often a message had died before it was replayed: a replay leaves out what RabbitMQ says of that. As any
#: header that is not Celery's, a worker shows it in `request.headers` and keeps it in a retry.
DEATHS: Final = "clusterkit-deaths"


def last_death(headers: dict[str, Any]) -> dict[str, Any]:
    """Return RabbitMQ's note of the last time the message died. Passing a delay counts as dying to it.

    The newest comes first; the queues of delays come after what died since.
    """
    deaths = headers.get("x-death")
    found = [death for death in deaths if isinstance(death, dict)] if isinstance(deaths, list) else []
    last = headers.get("x-last-death-queue")
    return next((death for death in found if death.get("queue") == last), found[0] if found else {})


def times(headers: dict[str, Any]) -> int:
    """Return how often the message has died: this time, and before each replay."""
    return _number(last_death(headers).get("count"), 1) + _number(headers.get(DEATHS), 0)


def identity(task_id: str, headers: dict[str, Any]) -> str:
    """Return a key for this death: the same in the dead letter and in its notice, but not for a reused id.

    The broker's time of death has a resolution of 1 s. It is all that a stock producer's message offers.
    """
    sent = headers.get(SENT)
    return f"{task_id}:{sent if isinstance(sent, float) else ''}:{last_death(headers).get('time')}"


def _number(value: Any, default: int) -> int:
    return value if isinstance(value, int) else default
