"""The last hour's records of blocked event loops and of nodes that the watchdog has killed."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final

from clusterkit.runtime.contract.store_keys import HANGS

BLOCKED: Final = "blocked"
KILLED: Final = "killed"
#: Seconds for which a record is kept.
KEPT: Final = 3_600
_MAX_TASKS: Final = 10
#: This many kills of one worker are a problem, until `_QUIET` seconds have passed without another.
_REPEATED: Final = 3
_QUIET: Final = 600


@dataclass(frozen=True)
class Hang:
    """A record that the Celery node ``node`` was unresponsive for ``seconds``, until ``age`` seconds ago."""

    kind: str
    """`BLOCKED` or `KILLED`."""
    node: str
    tasks: tuple[str, ...]
    """The name of the task that blocked the node. If that is unknown, the names of all that may have."""
    seconds: int
    age: int


def write(store: Any, kind: str, node: str, tasks: Iterable[str], seconds: float) -> None:
    """Record that ``node`` has been unresponsive for the last ``seconds``. Errors of ``store`` propagate."""
    now = store.time()[0]
    record = {
        "kind": kind,
        "node": node,
        "tasks": sorted(tasks)[:_MAX_TASKS],
        "seconds": round(seconds),
        # Each kill counts. Equal blocks replace one another, which keeps the set small.
        "id": now if kind == KILLED else 0,
    }
    with store.pipeline(transaction=False) as commands:
        commands.zadd(HANGS, {json.dumps(record): now})
        commands.zremrangebyscore(HANGS, 0, now - KEPT)
        commands.expire(HANGS, KEPT)
        commands.execute()


def read(store: Any) -> tuple[Hang, ...]:
    """Return the records of the last hour, oldest first."""
    records = store.zrange(HANGS, 0, -1, withscores=True)
    if not records:
        return ()
    now = store.time()[0]
    hangs = []
    for encoded, written in records:
        record = json.loads(encoded)
        age = round(now - written)
        hangs.append(Hang(record["kind"], record["node"], tuple(record["tasks"]), record["seconds"], age))
    return tuple(hang for hang in hangs if hang.age < KEPT)


def killed_repeatedly(hangs: Iterable[Hang]) -> list[str]:
    """Return the Celery nodes that the watchdog has killed so often that the cluster is unhealthy."""
    kills = [hang for hang in hangs if hang.kind == KILLED]
    counts = Counter(kill.node for kill in kills)
    return sorted({kill.node for kill in kills if counts[kill.node] >= _REPEATED and kill.age < _QUIET})
