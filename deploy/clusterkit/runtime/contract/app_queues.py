"""The names of the queues and exchanges that an app uses through kombu, for messages that are not tasks."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

#: Names that Celery, RabbitMQ and clusterkit use for their own queues, exchanges and routing keys.
RESERVED: Final = (
    r"(celeryev|celery\.dead)(\..*)?|celery\.failed|celery_delayed_.*|.*\.pidbox|(amq|clusterkit)\..*"
)
#: RabbitMQ's (3.10 to 4.x) message for a missing permission on a queue or an exchange.
_REFUSAL: Final = re.compile(r"access to (queue|exchange) '([^']*)'")


def pattern(names: Iterable[str], task_queues: Iterable[str] = ()) -> str:
    """Return a regular expression, for Python and RabbitMQ, of the whole names that ``names`` grant.

    A `*` in ``names`` stands for any text. The names of the cluster's own objects never match: those in
    `RESERVED`, the task exchange `celery`, and ``task_queues``.
    """
    taken = "|".join([RESERVED, "celery", *map(re.escape, task_queues)])
    granted = "|".join(".*".join(map(re.escape, name.split("*"))) for name in names)
    return f"^(?!({taken})$)({granted or '(?!)'})$"


def grants(names: Iterable[str], name: str, task_queues: Iterable[str] = ()) -> bool:
    """Return whether the `pattern` of ``names`` and ``task_queues`` matches ``name``."""
    return bool(re.match(pattern(names, task_queues), name))


def explained(refusal: str) -> str:
    """Return the broker's error text ``refusal``, with the inventory key that would grant the access."""
    match = _REFUSAL.search(refusal)
    if match and match[2] == "amq.default":
        return (
            f"{refusal}. The default exchange reaches every queue, so clusterkit does not grant it: publish"
            " through an exchange that `app_exchanges` lists in the inventory"
        )
    if not (match and grants(["*"], match[2])):
        return refusal
    return (
        f"{refusal}. If this is the app's own {match[1]}, add it to `app_{match[1]}s` in clusterkit's"
        " inventory; a producer also needs `app_queues: true`"
    )
