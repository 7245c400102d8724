"""Resolves each task's route to a queue name, whether the route gives a queue, a routing key or an exchange.

Apps that follow Celery's routing guide give each queue its own exchange and routing key. Such routes must be
translated, because a clusterkit cluster has one task exchange, and the routing key is the queue's name.

This module also keeps a delayed retry in the task's original queue, which Celery 5.7 fails to do.
"""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Any

import celery.app.routes
from celery.exceptions import QueueNotFound
from celery.utils.collections import lpmerge
from kombu import Queue

from clusterkit.runtime.compat.app import apps
from clusterkit.runtime.compat.app.bindings import DESTINATION, Bindings, UnroutableError
from clusterkit.runtime.contract.queues import DELAY, EXCHANGE, queues
from clusterkit.runtime.errors import BadInputError

if TYPE_CHECKING:
    from clusterkit.runtime.contract.cluster_file import ClusterFile


class UnknownQueueError(BadInputError, QueueNotFound):
    """The task's route does not lead to exactly one of the cluster's known queues. Nothing was sent."""

    __str__ = Exception.__str__  # KeyError's would add quotes


class Router(celery.app.routes.Router):
    """A Celery router that resolves every route to a queue name."""

    @property
    def _cluster(self) -> ClusterFile | None:
        file: ClusterFile | None = self.app.conf.get("clusterkit_cluster_file")
        return file

    @functools.cached_property
    def _bindings(self) -> Bindings:
        return Bindings(apps.own(self.app), self.queues)

    def route(
        self, options: Any, name: str, args: Any = (), kwargs: Any = None, task_type: Any = None
    ) -> Any:
        """Return the publish options, including the queue, for a call of the task ``name``.

        Raise `UnknownQueueError` if the route does not identify exactly one of the queues that this process
        knows. As an exception, a program listed in the inventory's `producers` may name any queue; RabbitMQ
        refuses the message if that queue does not exist.
        """
        if given := options.pop("queue", None):  # Celery passes a `Queue` to the app's routers
            options["queue"] = self.queues.get(given, given)
        route = self.lookup_route(name, args, kwargs or {}, options, task_type) or {}
        if plain := self._plain(options, route):
            return plain
        try:
            queue = self._bindings.resolve(options, route) or self.app.conf.task_default_queue
        except UnroutableError as error:
            raise UnknownQueueError(
                f"cannot send {name}: {error.problem}", next_step=error.next_step
            ) from None
        if queue not in self.queues and self._cluster and self._cluster.producer:
            self.queues.add(*queues([queue], declare=False))
        merged = lpmerge({} if isinstance(route, str) else dict(route), options)  # merges in place
        # The broker may still route the key, as for a retry from a queue that has left the inventory.
        if queue not in self.queues and _key_on_cluster_exchange(merged) == queue:
            return {**merged, **self.expand_destination(self.app.conf.task_default_queue)}
        other = {key: value for key, value in merged.items() if key not in DESTINATION}
        try:
            return other | self.expand_destination(queue)
        except QueueNotFound as error:
            if self._cluster is None:
                raise
            raise UnknownQueueError(
                f"queue {queue!r} is not in the cluster file of this process, which has "
                + ", ".join(self._cluster.queues),
                next_step="add the queue to `queues` in the inventory, then run clusterkit up",
            ) from error

    def _plain(self, options: Any, route: Any) -> dict[str, Any] | None:
        """Return the publish options for a call that is routed only by the name of a known queue.

        Return None for any other call, which needs full routing.
        """
        if type(route) is not dict or route.keys() - {"queue"}:
            return None
        merged = {key: value for key, value in options.items() if value is not None}
        given = merged.pop("queue", None) or route.get("queue") or self.app.conf.task_default_queue
        name = given.name if type(given) is Queue else given
        if type(name) is not str or name in self._aliases or not merged.keys().isdisjoint(DESTINATION):
            return None
        merged["queue"] = queue = self.queues.get(name)
        return merged if queue and not self.queues.aliases else None

    @functools.cached_property
    def _aliases(self) -> set[str]:
        return {*self._bindings.broadcasts, *self._bindings.queues.aliases}


def _key_on_cluster_exchange(options: dict[str, Any]) -> str:
    exchange = getattr(options.get("exchange"), "name", options.get("exchange")) or ""
    return DELAY.sub("", options.get("routing_key") or "") if exchange.startswith(EXCHANGE) else ""
