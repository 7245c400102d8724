"""Wait for the replies of the inventory's worker nodes to a Celery control command.

A broadcast ends after a number of replies, whoever sends them. A worker that is not in the inventory would
take the place of one that is, which would then seem silent.
"""

from typing import Final
lazy from collections.abc import Callable, Collection

from clusterkit.ops.remote import session
from clusterkit.runtime.contract.node_name import logical
lazy from clusterkit.ops.inventory.model import Cluster, WorkerNode
lazy from clusterkit.ops.remote.management import Queue

_CONTROL_QUEUE: Final = ".celery.pidbox"


def listening(queues: dict[str, Queue]) -> list[str]:
    """Return the Celery names of the workers that consume their control queue."""
    return [
        name.removesuffix(_CONTROL_QUEUE)
        for name, queue in queues.items()
        if "@" in name and name.endswith(_CONTROL_QUEUE) and queue.consumers
    ]


def listeners(cluster: Cluster) -> list[str]:
    """Query the broker for the workers that are `listening`. The data may be 5 s old."""
    return listening(session.monitor(cluster).queues())


def expected(cluster: Cluster) -> list[tuple[str, WorkerNode]]:
    """Return `Cluster.expected_nodes` with the current replicas of the external nodes."""
    return cluster.expected_nodes(listeners(cluster) if cluster.external else ())


def from_all[T](cluster: Cluster, ask: Callable[[int], T], senders: Callable[[T], Collection[str]]) -> T:
    """Return ``ask(limit)``, raising the limit until no reply of the inventory's nodes is crowded out.

    ``senders`` returns the Celery node names in a result of ``ask``.
    """
    wanted = dict(expected(cluster)).keys()
    count = len(wanted) or 1
    while True:
        replies = ask(count)
        names = senders(replies)
        missing = wanted - set(map(logical, names))
        if len(names) < count or not missing:  # it timed out, or all have replied
            return replies
        count = len(names) + len(missing)
