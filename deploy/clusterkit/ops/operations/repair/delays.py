"""Release the tasks of overdue delay queues, by sending each again with its remaining delay."""

import time
from functools import partial
from typing import Final
lazy from collections.abc import Collection

from redis.exceptions import RedisError

from clusterkit.ops.config.problem_setup import setup_of
from clusterkit.ops.operations.repair.step import Step
from clusterkit.ops.queues import shovel
from clusterkit.ops.remote import session
from clusterkit.runtime.contract import queue_watch
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.contract.queues import DELAY
from clusterkit.runtime.core.store.connection import store_client
from clusterkit.runtime.errors import NotAllowedError
from clusterkit.runtime.monitor import observe
from clusterkit.runtime.monitor.catalogue import Facts
from clusterkit.runtime.monitor.catalogue.topology import delays_overdue
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.queues.transport import Message

#: Seconds to wait for the result store.
_TIMEOUT: Final = 3.0


def plan(cluster: Cluster) -> list[Step]:
    """Return a step if the exporter has found overdue delay queues."""
    try:
        with store_client(ClusterFile.load(cluster.operator_file), retry_for=0, timeout=_TIMEOUT) as store:
            overdue = observe.overdue_delays(store)
    except RedisError, NotAllowedError:  # another repair or the status reports it
        return []
    action, result = "send each again, with the rest of its delay", "the delayed tasks are released"
    return [
        Step(finding, action, partial(_release, cluster, overdue.by_queue), result=result)
        for finding in delays_overdue.find(Facts(setup_of(cluster), overdue))
    ]


def _release(cluster: Cluster, queues: Collection[str]) -> None:
    def route(level: int, message: Message) -> tuple[str, int]:
        # With a delay, it takes the route that it would have taken, whatever became of its queue.
        delay = max(shovel.seconds_left(message, level, time.time()), 1)
        return DELAY.sub("", message.routing_key, count=1), delay

    # The shortest first, because the copies pass through them.
    for name, level in reversed(shovel.LEVELS.items()):
        if name in queues:
            shovel.empty(cluster, name, cluster, partial(route, level), lambda _: None, only_present=True)
    with session.store(cluster) as store:
        store.delete(queue_watch.OVERDUE)
