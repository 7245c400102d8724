"""Reads and writes the reports of worker nodes, and the other records of `contract.counters`."""

from __future__ import annotations

import json
import time
from dataclasses import asdict
from typing import TYPE_CHECKING, Any, Final

from clusterkit.runtime.contract.counters import (
    DEGRADED,
    EXPECTED,
    INDEX,
    INTERVAL,
    KEPT,
    PREFIX,
    Degraded,
    Expected,
    Report,
)

if TYPE_CHECKING:
    import redis


#: A running node has reported within this many seconds, even if its clock is a little slow.
_RECENT: Final = 3 * INTERVAL
#: Seconds for which `DEGRADED` lasts: the default `failed_max_days`.
_DEGRADED_KEPT: Final = 14 * 86_400


def expected(store: redis.Redis) -> Expected:
    """Return the record of the last deployment, or {} if the store has none."""
    found: Expected = json.loads(store.get(EXPECTED) or "{}")
    return found


def write_degraded(store: redis.Redis, node: str, celery: str) -> None:
    """Record that ``node`` runs the untested version ``celery`` now."""
    store.set(DEGRADED, json.dumps(Degraded(node=node, celery=celery, at=time.time())), ex=_DEGRADED_KEPT)


def unkept_failures(store: redis.Redis) -> str:
    """Return why the queue of failed tasks may lack some, or "" if no node was in degraded mode."""
    if not (stored := store.get(DEGRADED)):
        return ""
    found: Degraded = json.loads(stored)
    return (
        f"nodes with Celery {found['celery']} run in degraded mode and keep no failed tasks (last seen:"
        f" {found['node']}, {time.strftime('%Y-%m-%d %H:%M', time.gmtime(found['at']))} UTC); their failures"
        " are only in the log and in the results"
    )


def clock_ahead(store: redis.Redis) -> float:
    """Return the seconds by which this machine's clock is ahead of the result store's; negative if behind.

    A slow reply makes the difference smaller, never larger.
    """
    before = time.time()
    reply: Any = store.time()
    theirs: float = reply[0] + reply[1] / 1e6
    return min(max(theirs, before), time.time()) - theirs


def write(store: redis.Redis, node: str, report: Report) -> list[str]:
    """Store the ``report`` of the Celery node ``node``. Return the nodes that reported in the last 30 s."""
    now = time.time() - (report.clock_ahead or 0)  # or a fast clock would remove the other nodes
    with store.pipeline(transaction=False) as commands:
        commands.set(PREFIX + node, json.dumps(asdict(report)), ex=KEPT)
        commands.zadd(INDEX, {node: now})
        # Kept longer than the report, because clocks differ.
        commands.zremrangebyscore(INDEX, 0, now - 10 * KEPT)
        commands.zrange(INDEX, now - _RECENT, "+inf", byscore=True)
        return [node.decode() for node in commands.execute()[-1]]


def restarts(store: redis.Redis, node: str) -> int:
    """Return `Report.restarts` for a process of the Celery node ``node`` that has not yet reported."""
    previous = json.loads(store.get(PREFIX + node) or '{"final": true}')
    return 0 if previous["final"] else int(previous.get("restarts", 0)) + 1


def read(store: redis.Redis) -> dict[str, Report]:
    """Return the latest report of each node that reported in the last minute, by Celery node name."""
    index: Any = store.zrange(INDEX, 0, -1)
    nodes = [node.decode() for node in index]
    values: list[Any] = store.mget([PREFIX + node for node in nodes]) if nodes else []
    return {
        node: Report.from_json(json.loads(encoded))
        for node, encoded in zip(nodes, values, strict=True)
        if encoded
    }
