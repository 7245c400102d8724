"""Compare the size that a deployment gives the result store with the hosts and with the store's data."""

import math
from typing import Any, Final
lazy from collections.abc import Mapping

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.config import sizes
from clusterkit.ops.config.sizes import MIB
from clusterkit.ops.remote import session
from clusterkit.runtime.errors import ClusterUnreachableError
lazy from clusterkit.ops.inventory.model import Cluster

#: A store may shrink to this multiple of its data, as in the module `valkey_cluster`, which guards restarts.
_HEADROOM: Final = 1.1


def check(cluster: Cluster, memory: Mapping[str, int]) -> list[str]:
    """Return a note if a deployment resizes the running store. ``memory`` has each host's MiB.

    Raises:
        PreflightError: the size exceeds a host's memory, or leaves less room than the data needs.
    """
    sizes.refuse_oversized_store(cluster, memory)
    if not (cluster.own_store and cluster.operator_file.exists()):
        return []
    try:
        with session.store(cluster) as store:
            info: Any = store.info("memory")
    except ClusterUnreachableError:  # the deployment starts the store, and then calls `require_fit`
        return []
    wanted = sizes.result_memory(cluster, memory)
    if wanted * MIB == info["maxmemory"]:
        return []
    needed = _needed(info)
    if wanted < needed:
        raise PreflightError(
            f"nothing was changed; the result store holds {info['used_memory'] // MIB}M, so a size of"
            f" {wanted}M would leave no room for new results",
            next_step=f"set `result_memory` to at least {needed}M, and run the command again",
        )
    before = f"{info['maxmemory'] // MIB}M" if info["maxmemory"] else "unlimited"
    return [f"the result store's size (`result_memory`) changes from {before} to {wanted}M"]


def require_fit(cluster: Cluster) -> None:
    """Raise `PreflightError` if the store holds clearly more than its size, as after a start with less.

    Raises:
        ClusterUnreachableError: the store does not answer.
    """
    if not cluster.own_store:
        return
    with session.store(cluster) as store:
        info: Any = store.info("memory")
    used = info["used_memory"] - info["mem_not_counted_for_evict"]
    if info["maxmemory"] and used > _HEADROOM * info["maxmemory"]:
        raise PreflightError(
            f"the result store holds {used // MIB}M, more than its size of {info['maxmemory'] // MIB}M,"
            " so it refuses writes; no result was lost",
            next_step=f"set `result_memory` to at least {_needed(info)}M, and run the command again",
        )


def _needed(info: Mapping[str, int]) -> int:
    return math.ceil(info["used_memory"] * _HEADROOM / MIB)
