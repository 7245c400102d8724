"""Resolves the exchanges and routing keys that an app declares to the name of one queue.

The app's exchanges do not exist on the broker: all tasks go through one topic exchange, with the queue's name
as the routing key. The sending process must therefore evaluate the app's bindings itself.

Declaring the app's exchanges instead would change bindings while tasks are in flight, and a direct exchange
cannot delay a task.
"""

from __future__ import annotations

import copy
import re
from collections.abc import Container, Mapping
from typing import Any, Final

from celery.app.amqp import Queues
from celery.exceptions import QueueNotFound
from kombu import Exchange
from kombu.common import Broadcast

#: The publish options that select a destination.
DESTINATION: Final = ("queue", "exchange", "exchange_type", "routing_key")
#: The exchanges that deliver a task. A retry inherits the exchange and routing key of its delivery.
_CLUSTER_EXCHANGE: Final = re.compile(r"celery(_delayed_\w+)?")
_DELAY: Final = re.compile(r"^(?:[01]\.){28}")


class UnroutableError(QueueNotFound):
    """A route does not lead to exactly one queue. Nothing was sent."""

    def __init__(self, problem: str, next_step: str) -> None:
        super().__init__(problem, next_step)
        self.problem, self.next_step = problem, next_step

    def __str__(self) -> str:
        return f"{self.problem}; {self.next_step}"


class UnboundKeyError(UnroutableError):
    """No binding of the exchange matches the routing key."""


class Bindings:
    """Finds the queue that a task's exchange and routing key lead to, according to ``task_queues``.

    ``conf`` is the Celery configuration as the app wrote it, before clusterkit changes any setting. ``known``
    contains the names of the queues that exist on the cluster.
    """

    def __init__(self, conf: Any, known: Container[str]) -> None:
        self._known = known
        self._default = conf.task_default_queue
        given = conf.task_queues or {self._default: {"routing_key": conf.task_default_routing_key}}
        by_name = given if isinstance(given, Mapping) else {queue.name: queue for queue in given}
        #: The aliases of the app's Broadcast queues. Their names are random.
        self.broadcasts = [
            queue.alias or name for name, queue in by_name.items() if isinstance(queue, Broadcast)
        ]
        #: Name -> kombu queue, for all other queues.
        self.queues = Queues(
            {name: copy.copy(queue) for name, queue in by_name.items() if not isinstance(queue, Broadcast)},
            default_exchange=Exchange(conf.task_default_exchange, conf.task_default_exchange_type),
            default_routing_key=conf.task_default_routing_key,
        )
        self._bindings = [
            (binding.exchange, binding.routing_key or "", queue.name)
            for queue in self.queues.values()
            for binding in queue.bindings or [queue]
        ]

    def resolve(self, options: Mapping[str, Any], route: Mapping[str, Any] | str | None = None) -> str | None:
        """Return the name of the queue to send a task to, or None for the default queue.

        ``options`` are the call's ``apply_async`` options, which override ``route``, the task's configured
        route. If neither names a queue and no binding matches, the routing key is taken as the queue's name.
        Without a routing key, the exchange's name is taken.

        Raises:
            UnroutableError: the destination is a Broadcast queue, matches no queue, or matches several.
        """
        call = _destination(options)
        given = call if call.keys() == {"queue"} else {**_destination(route or {}), **call}
        queue, exchange = _name(given.get("queue")), _name(given.get("exchange"))
        if isinstance(given.get("queue"), Broadcast) or (queue or exchange) in self.broadcasts:
            raise UnroutableError(
                f"{queue or exchange!r} is a Broadcast queue, which the cluster does not support",
                "use a custom control command to reach every worker, or route the task to a normal queue",
            )
        if queue in self.queues.aliases:
            queue = self.queues[queue].name
        key = _DELAY.sub("", given.get("routing_key", ""))
        if not (key or exchange):
            return queue or None
        # An explicit routing key overrides the queue of the task's route.
        by_key = "queue" not in call and (call.get("routing_key") or call.get("exchange"))
        name = key or exchange
        if _CLUSTER_EXCHANGE.fullmatch(exchange):
            queues = [] if key in self._known else self._bound(exchange, key) or self._bound("", key)
            return _only(queues, queue, key) or (name if by_key else queue or name)
        fallback = name if not queue or (by_key and name in self._known) else queue
        return self._through(exchange, key, queue, fallback)

    def _through(self, exchange: str, key: str, queue: str, fallback: str) -> str:
        if not exchange:
            declared = self.queues.get(queue or self._default)
            inherited = declared.exchange if declared else self.queues.default_exchange
            if inherited.type == "direct" or (queue and not declared):  # Celery then ignores the bindings
                return fallback if queue else _only(self._bound(inherited.name, key), "", key) or fallback
            exchange = inherited.name
        if target := _only(self._bound(exchange, key), queue, key):
            return target
        is_declared = any(binding.name == exchange for binding, _, _ in self._bindings)
        if is_declared and not (queue or fallback in self._known or fallback in self.queues):
            raise UnboundKeyError(
                f"no queue is bound to exchange {exchange!r} with routing key {key!r}",
                "add a binding to the app's task_queues, or pass queue=",
            )
        return fallback

    def _bound(self, exchange: str, key: str) -> list[str]:
        """Return the names of the queues to which ``exchange`` routes the routing key ``key``.

        If ``exchange`` is empty, search the bindings of all exchanges except fanout exchanges.
        """
        return sorted(
            {
                queue
                for source, pattern, queue in self._bindings
                if (source.name == exchange if exchange else source.type != "fanout")
                and _matches(source.type, pattern, key)
            }
        )


def _only(queues: list[str], named: str, key: str) -> str:
    if named in queues:
        return named
    if len(queues) > 1:
        raise UnroutableError(
            f"routing key {key!r} matches several queues ({', '.join(queues)}), but the cluster delivers a"
            " task to one queue",
            "send the task once for each queue, with queue=",
        )
    return queues[0] if queues else ""


def _destination(options: Mapping[str, Any] | str) -> dict[str, Any]:
    if isinstance(options, str):
        return {"queue": options}
    return {name: options[name] for name in DESTINATION if options.get(name)}


def _name(entity: Any) -> str:
    return str((entity.alias if isinstance(entity, Broadcast) else getattr(entity, "name", entity)) or "")


def _matches(kind: str, pattern: str, key: str) -> bool:
    """Return whether routing ``key`` matches a binding's ``pattern`` on an exchange of type ``kind``."""
    if kind != "topic":
        return kind == "fanout" or (kind == "direct" and pattern == key)
    wildcards = {"*": r"\.[^.]*", "#": r"(\..*)?"}
    words = (wildcards.get(word) or re.escape(f".{word}") for word in pattern.split("."))
    return pattern == key or bool(re.fullmatch("".join(words), f".{key}" if key else ""))
