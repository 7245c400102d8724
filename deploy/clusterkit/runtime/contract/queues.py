"""The kombu definitions of the cluster's task queues and exchange. The deployment creates them."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from kombu import Queue

#: A topic exchange, because native delayed delivery does not support direct exchanges.
EXCHANGE = "celery"
#: The routing key for revokes from producers that may not send other control commands.
REVOKES = "clusterkit.revokes"
#: Passes producers' revokes and inspections from `EXCHANGE` to external nodes. These may not bind to
#: `EXCHANGE`, because that permission would also open a queue of the same name, which is Celery's default.
COMMANDS_EXCHANGE = "clusterkit.commands"
#: The number of Celery's delay queues. The queue of level n holds a message for 2^n seconds.
DELAY_LEVELS: Final = 28
#: Followed by the level: the name of a delay queue, and of its exchange.
DELAY_PREFIX: Final = "celery_delayed_"
#: The exchange to which delayed tasks are published.
DELAY_EXCHANGE: Final = f"{DELAY_PREFIX}{DELAY_LEVELS - 1}"
#: Routes a task whose delay has passed to its `due_queue`.
DUE_EXCHANGE: Final = f"{DELAY_PREFIX}due"
#: The queue for due tasks that have no `due_queue`.
OTHER_DUE: Final = f"{DELAY_PREFIX}other"
#: Matches the prefix of a delayed task's routing key: the delay in seconds, in binary.
DELAY: Final = re.compile(rf"(?:[01]\.){{{DELAY_LEVELS}}}")


def queues(names: Iterable[str], *, declare: bool, kind: str = "quorum") -> list[Queue]:
    """Return one queue per name, bound to the topic exchange with the name as routing key.

    With ``declare=False`` the process never declares them, and needs no configure permission.
    """
    from kombu import Exchange, Queue  # noqa: PLC0415 - commands need only the names in this module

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


def due_queue(queue: str) -> str:
    """Return the name of the queue that keeps due tasks until the task queue ``queue`` accepts them."""
    return f"{DUE_EXCHANGE}.{queue}"


def named(options: Mapping[str, Any] | str) -> str | None:
    """Return the queue name in a route, call options or delivery info, or None.

    If ``options`` has no ``queue``, its ``routing_key``, or else its ``exchange``, is taken as the name.
    """
    if isinstance(options, str):
        return options
    queue, key, exchange = (options.get(name) for name in ("queue", "routing_key", "exchange"))
    if queue or not key:
        entity = queue or exchange
        return getattr(entity, "name", entity) or None
    return DELAY.sub("", key, count=1)


def hide_delay(delivery_info: dict[str, Any]) -> None:
    """Give a request's ``delivery_info`` the route that its message would have had without a delay.

    Tasks read the name of their queue from the routing key.
    """
    if DELAY.match(key := delivery_info.get("routing_key") or ""):
        delivery_info.update(exchange=EXCHANGE, routing_key=DELAY.sub("", key))
