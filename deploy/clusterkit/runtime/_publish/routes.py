"""Routes tasks by queue name, whether a route gives a queue, a routing key or an exchange.

Celery's routing guide gives each queue its own exchange and routing key. A clusterkit cluster has only one
exchange, and each queue's routing key is the queue's name. This module also restores the queue of a task that
retries with a delay, because Celery 5.7 forgets that queue. A producer's list of queues may be outdated, so a
producer may send to any queue name. The broker refuses the message if the queue is missing.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import celery.app.routes
from celery.exceptions import QueueNotFound

from clusterkit.runtime._config.queues import EXCHANGE, named, queues
from clusterkit.runtime.errors import BadInputError

if TYPE_CHECKING:
    from clusterkit.runtime._config.cluster_file import ClusterFile

_DESTINATION_KEYS: Final = {"queue", "exchange", "exchange_type", "routing_key"}


class UnknownQueueError(BadInputError, QueueNotFound):
    """The task's queue is not in this process's cluster file. Nothing was sent."""

    __str__ = Exception.__str__  # KeyError's would add quotes


class Router(celery.app.routes.Router):
    """A Celery router that resolves every route to a queue name."""

    @property
    def _cluster(self) -> ClusterFile | None:
        file: ClusterFile | None = self.app.conf.get("clusterkit_cluster_file")
        return file

    def expand_destination(self, route: Any) -> Any:
        """Return the publish options for ``route``, which is a queue name or a dict of options.

        Raises:
            UnknownQueueError: the queue is not in the cluster file. Producers skip this check.
        """
        queue = named(route)
        if queue and queue not in self.queues and self._cluster and self._cluster.producer:
            self.queues.add(*queues([queue], declare=False))
        if not isinstance(route, str):
            exchange = str(getattr(route.get("exchange"), "name", route.get("exchange")) or EXCHANGE)
            # Leave a retry from a queue that is no longer in the inventory for the broker to route.
            if queue in self.queues or not exchange.startswith(EXCHANGE):
                route = {"queue": queue, **{name: route[name] for name in route.keys() - _DESTINATION_KEYS}}
        try:
            return super().expand_destination(route)
        except QueueNotFound as error:
            if self._cluster is None:
                raise
            raise UnknownQueueError(
                f"queue {queue!r} is not in the cluster file of this process, which has "
                + ", ".join(self._cluster.queues),
                next_step="add the queue to `queues` in the inventory, then run make cluster-up",
            ) from error
