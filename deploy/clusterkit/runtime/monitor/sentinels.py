"""Ask the result store's Sentinels whether they could replace the master."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import TYPE_CHECKING, Any

from redis.exceptions import RedisError
from redis.sentinel import SentinelConnectionPool

from clusterkit.runtime.monitor.catalogue.store_servers import Failover

if TYPE_CHECKING:
    import redis


def fault(sentinel: Any, name: str) -> str:
    """Return why the Redis client's ``sentinel`` cannot replace the master ``name``, or "" if it can.

    Raises:
        RedisError: the Sentinel does not answer, or lacks its quorum.
    """
    sentinel.execute_command("SENTINEL", "CKQUORUM", name)
    master, replicas = sentinel.sentinel_master(name), sentinel.sentinel_slaves(name)
    if master["is_sdown"]:
        return f"it cannot reach the master {master['ip']}"
    return "it reaches no replica to promote" if all(replica["is_sdown"] for replica in replicas) else ""


def observe(store: redis.Redis) -> Failover | None:
    """Ask the Sentinels through which the client ``store`` finds its master. Return None if it has none."""
    pool = store.connection_pool
    if not isinstance(pool, SentinelConnectionPool):
        return None
    sentinels = {
        sentinel.connection_pool.connection_kwargs["host"]: sentinel
        for sentinel in pool.sentinel_manager.sentinels
    }
    with ThreadPoolExecutor(len(sentinels)) as threads:
        answers = list(threads.map(partial(_ask, pool.service_name), sentinels.values()))
    return Failover(
        {address: reason for address, (reason, _) in zip(sentinels, answers, strict=True) if reason},
        tuple(sorted({replica for _, replicas in answers for replica in replicas})),
    )


def _ask(name: str, sentinel: Any) -> tuple[str, list[str]]:
    """Return the Sentinel's `fault`, and the replicas that are in sync but may not be promoted."""
    try:
        return fault(sentinel, name), [
            replica["ip"]
            for replica in sentinel.sentinel_slaves(name)
            if replica["master-link-status"] == "ok"
            and not (replica["slave-priority"] or replica["is_sdown"])
        ]
    except RedisError as error:
        return f"a request failed ({error})", []
