"""The client of the result store with which RedBeat reads and changes the schedule.

RedBeat's own client would reconnect to Sentinel for every entry, and give up during a failover. It also does
not wait for the replicas, so a failover could undo a change after `save()` or `delete()` has returned.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from clusterkit.runtime.compat.results.redis_client import Confirmation, ConfirmingClient
from clusterkit.runtime.contract.schedule_keys import DUE
from clusterkit.runtime.core.store.connection import retry_timeout_of, store_client
from clusterkit.runtime.core.store.replication import CONFIRM_TIMEOUT, require_confirmation

if TYPE_CHECKING:
    import redis

    from clusterkit.runtime.contract.cluster_file import ClusterFile

#: Each change of an entry is a transaction with one of these commands.
_WRITES: Final = frozenset({"ZADD", "ZREM"})
#: A write that leaves no trace. WAIT covers only writes on its own connection, and a retry may have none.
_MARK: Final = (("ZADD", DUE, 0, ""), ("ZREM", DUE, ""))


def schedule_client(cluster: ClusterFile) -> redis.Redis:
    """Return a client whose changes of an entry are retried until a majority of the store has them.

    The scheduler does not wait, because it must renew its lock. It restores or repeats what it has lost.
    """
    client = store_client(cluster, retry_for=retry_timeout_of(cluster), decode_responses=True)
    replicas = cluster.confirming_replicas
    if not replicas or cluster.role == "scheduler":
        return client

    def wait(connection: Any) -> None:
        connection.send_command("WAIT", replicas, CONFIRM_TIMEOUT)
        require_confirmation(connection.read_response(), replicas)

    return ConfirmingClient(client.connection_pool, Confirmation(_WRITES, _MARK, wait))
