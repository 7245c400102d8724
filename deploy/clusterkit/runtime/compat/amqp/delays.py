"""Works around three limitations of Celery's native delayed delivery (Celery and kombu 5.7).

- kombu raises an error for a delay below one second. This module uses one second instead.
- kombu runs a task far too early if its delay exceeds 28 bits (8.5 years). This module rejects the delay.
- Celery rounds a delay down to whole seconds, so the task reaches a worker early. This module rounds up.
"""

from __future__ import annotations

from datetime import datetime
from typing import Any, Final

from celery import Celery
from celery.app import base

from clusterkit.runtime.contract.queues import DELAY, DELAY_EXCHANGE, DELAY_LEVELS
from clusterkit.runtime.errors import BadInputError

#: In seconds: 8.5 years.
MAX_DELAY: Final = 2**DELAY_LEVELS - 1


class DelayTooLongError(BadInputError, ValueError):
    """A task's delay exceeds `MAX_DELAY`. Nothing was sent."""


def patch_delay_limits() -> None:
    """Make Celery treat a task delay below one second as one second, and reject one above `MAX_DELAY`."""
    base.calculate_routing_key = delayed_key


def broker_can_delay(app: Celery) -> bool:
    """Return whether ``app`` sends delayed tasks through the broker's delay queues."""
    from celery.utils.quorum_queues import detect_quorum_queues  # noqa: PLC0415 - new in Celery 5.5

    return bool(detect_quorum_queues(app, app.connection_for_write().transport.driver_type)[0])


def round_up(app: Celery, message: Any, options: dict[str, Any]) -> None:
    """Round the broker's delay of ``message`` up, so that the task is not delivered before its ETA.

    Celery rounds the delay down to whole seconds and encodes it in ``options["routing_key"]``. If that delay
    is too short, this function adds one second to it, in place.
    """
    if getattr(options.get("exchange"), "name", None) != DELAY_EXCHANGE:
        return
    eta = (message.headers or message.body).get("eta")  # protocol 1 has no headers
    *bits, key = options["routing_key"].split(".", DELAY_LEVELS)
    seconds = int("".join(bits), 2)
    if eta and (datetime.fromisoformat(eta) - app.now()).total_seconds() > seconds:
        options["routing_key"] = delayed_key(seconds + 1, key)


def delayed_key(countdown: int, routing_key: str) -> str:
    """Return ``routing_key`` with a prefix that delays the message by ``countdown`` seconds (at least 1).

    An existing delay prefix is replaced. kombu 5.5 adds another prefix each time a message is delayed, until
    the key exceeds AMQP's limit of 255 bytes.

    Raises:
        BadInputError: ``countdown`` exceeds `MAX_DELAY`.
    """
    if countdown > MAX_DELAY:
        raise DelayTooLongError(
            f"a task cannot be delayed by {countdown:,} s: the maximum is {MAX_DELAY:,} s (8.5 years)",
            next_step="store the date in a database, and check for due dates with a periodic task",
        )
    return ".".join([*format(max(countdown, 1), "b").zfill(DELAY_LEVELS), DELAY.sub("", routing_key)])
