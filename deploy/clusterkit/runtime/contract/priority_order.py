"""Keeps the order that priorities have on a Redis broker (`priority_order: redis`), where 0 runs first.

RabbitMQ starts with the highest number. A producer therefore publishes the reversed number, and puts the
app's own number in a header, from which the worker restores it. Only a Celery call is converted. A copy of
a message keeps both numbers, so nothing is reversed twice.
"""

from __future__ import annotations

from bisect import bisect
from collections.abc import Mapping, Sequence
from typing import Any, Final

#: The priority of the call, as an integer.
HEADER: Final = "clusterkit-priority"
#: The priority that Redis delivers last. kombu treats any higher number as this one.
LAST: Final = 9
#: kombu's default for the transport option `priority_steps`. Priorities within one step are equal.
STEPS: Final = (0, 3, 6, 9)


def steps_of(transport_options: Mapping[str, Any] | None) -> list[int]:
    """Return the `priority_steps` in an app's own ``broker_transport_options``, or kombu's default."""
    return [int(step) for step in (transport_options or {}).get("priority_steps") or STEPS]


def number(priority: Any) -> int:
    """Return ``priority`` as an integer. As on Redis, None or an invalid value counts as 0."""
    try:
        return int(priority)
    except (TypeError, ValueError):
        return 0


def for_rabbitmq(priority: int, steps: Sequence[int]) -> int:
    """Return the AMQP priority that has the rank of ``priority`` on Redis."""
    step = steps[bisect(steps, min(max(priority, 0), LAST)) - 1]  # as in kombu's Redis transport
    return max(LAST - step, 0)


def restore(request: dict[str, Any], headers: Mapping[str, Any]) -> None:
    """Put the call's priority from a message's ``headers`` into the fields of its ``Task.request``.

    Retries and inherited priorities start from that number. The message stays unchanged, because the worker
    may publish it again.
    """
    request.pop(HEADER, None)
    if type(own := headers.get(HEADER)) is int:
        request["delivery_info"]["priority"] = own
        request["properties"] = {**request["properties"], "priority": own}
