"""The queues and exchanges as Celery sees them; ``clusterkit.ops.config.topology`` declares the same."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final

from kombu import Exchange, Queue
from kombu.transport.native_delayed_delivery import MAX_NUMBER_OF_BITS_TO_USE

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

#: Topic, because native delayed delivery (ETA, countdown, retry on quorum queues) passes direct
#: exchanges by: there an ETA task blocks a worker's slot until it is due.
EXCHANGE = "celery"
#: Under this routing key worker nodes hear there of revoked tasks, from those who may give no other command.
REVOKES = "clusterkit.revokes"
#: What stands before the queue's name in the routing key of a task that was delayed: the seconds, as bits.
DELAY: Final = re.compile(rf"(?:[01]\.){{{MAX_NUMBER_OF_BITS_TO_USE}}}")


def queues(names: Iterable[str], *, declare: bool, kind: str = "quorum") -> list[Queue]:
    """Return a queue per name, bound to the topic exchange under its own name.

    With ``declare`` False, a process never tries to create them: it needs no right to.
    """
    exchange = Exchange(EXCHANGE, type="topic", durable=True, no_declare=not declare)
    return [
        Queue(
            name,
            exchange,
            routing_key=name,
            durable=True,
            queue_arguments={"x-queue-type": kind} if kind != "classic" else None,
            no_declare=not declare,
        )
        for name in names
    ]


def named(options: Mapping[str, Any] | str) -> str | None:
    """Return the queue that a route names, or the options of a call or a delivery; None when they name none.

    In place of ``queue`` it may be a ``routing_key`` or an ``exchange``, as in Celery's guide to routing.
    """
    if isinstance(options, str):
        return options
    queue, key, exchange = (options.get(name) for name in ("queue", "routing_key", "exchange"))
    if queue or not key:
        found = queue or exchange
        return getattr(found, "name", found) or None
    return DELAY.sub("", key, count=1)
