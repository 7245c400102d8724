"""Sends a task to the queue that is named, however that is done.

Celery's guide to routing gives queues exchanges and routing keys of their own. A cluster has one exchange, in
which a queue's routing key is its name: with another key no queue would take the task, and the broker refuses
another exchange. And when a task is retried with a delay, Celery 5.7 forgets the queue it came from.
A producer's file may be older than a queue, so what it does not know is for the broker to refuse.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import celery.app.routes
from celery.exceptions import QueueNotFound

from clusterkit.runtime._config.queues import EXCHANGE, named, queues
from clusterkit.runtime.errors import BadInputError

if TYPE_CHECKING:
    from clusterkit.runtime._config.cluster_file import ClusterFile

_WHERE: Final = {"queue", "exchange", "exchange_type", "routing_key"}


class UnknownQueueError(BadInputError, QueueNotFound):
    """A task is for a queue that this process does not know; nothing was sent. Also Celery's own error."""

    __str__ = Exception.__str__  # that of a KeyError puts quotes around


class Router(celery.app.routes.Router):
    """Celery's router, for queues that are known by their names."""

    @property
    def _cluster(self) -> ClusterFile | None:
        file: ClusterFile | None = self.app.conf.get("clusterkit_cluster_file")
        return file

    def expand_destination(self, route: Any) -> Any:
        """Return the options of ``route``, which is a queue's name or options, with the queue.

        Raises:
            UnknownQueueError: the cluster file of this service does not have the queue.
        """
        queue = named(route)
        if queue and queue not in self.queues and self._cluster and self._cluster.producer:
            self.queues.add(*queues([queue], declare=False))
        if not isinstance(route, str):
            exchange = str(getattr(route.get("exchange"), "name", route.get("exchange")) or EXCHANGE)
            # A retry from a queue that left the inventory stays as it is: the broker knows where it goes.
            if queue in self.queues or not exchange.startswith(EXCHANGE):
                route = {"queue": queue, **{name: route[name] for name in route.keys() - _WHERE}}
        try:
            return super().expand_destination(route)
        except QueueNotFound as error:
            if self._cluster is None:
                raise
            raise UnknownQueueError(
                f"queue {queue!r} is not in the cluster file of this process, which has "
                + ", ".join(self._cluster.queues),
                next_step="add it to `queues` in the inventory, and make cluster-up",
            ) from error
