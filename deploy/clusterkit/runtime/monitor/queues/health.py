"""Measurements and phrases that the catalogue's entries, the exporter and the commands share."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.contract.queues import DELAY_PREFIX, due_queue
from clusterkit.runtime.contract.x_death import DEAD_LETTERS
from clusterkit.runtime.monitor.quorum_members import REDUNDANT

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping

    from clusterkit.runtime.monitor.queues.statistics import Queue

_MAX_NAMES: Final = 3
#: Seconds of lag at which the result store counts a replica as down (`min-replicas-max-lag`).
_MAX_LAG: Final = 10


def missing_replicas(
    queues: Iterable[Queue], names: Collection[str], running: Collection[str], wanted: int = REDUNDANT
) -> dict[str, list[str]]:
    """Map each ``running`` broker node to the queues with fewer than ``wanted`` replicas, and none there.

    This covers the queues that hold tasks: ``names``, the delay queues, and the queues for failures.
    """
    missing: dict[str, list[str]] = {}
    for queue in queues:
        holds_tasks = queue.name in {*names, DEAD_LETTERS, FAILED} or queue.name.startswith(DELAY_PREFIX)
        if holds_tasks and 0 < len(queue.members) < wanted:
            for node in running:
                if node not in queue.members:
                    missing.setdefault(node, []).append(queue.name)
    return missing


def replicas_in_sync(info: Mapping[str, Any]) -> set[str]:
    """Return the addresses of the result store's replicas that are in sync, from the master's `INFO`."""
    replicas = [info[f"slave{number}"] for number in range(info["connected_slaves"])]
    # A replica that has received the data, but has not loaded it, is online with offset 0.
    return {
        replica["ip"]
        for replica in replicas
        if replica["state"] == "online" and replica["offset"] > 0 and replica["lag"] < _MAX_LAG
    }


def due_tasks(queues: Mapping[str, Queue], name: str) -> int:
    """Return the number of tasks whose delay has passed, but which queue ``name`` has not accepted yet."""
    queue = queues.get(due_queue(name))
    return queue.messages if queue else 0


def list_names(names: list[str]) -> str:
    """Format ``names`` for a message: the first three names, followed by the number of remaining names."""
    more = len(names) - _MAX_NAMES
    return ", ".join(names[:_MAX_NAMES]) + (f" and {more} more" if more > 0 else "")


def subject(names: Iterable[str]) -> str:
    """Return `list_names` of the distinct ``names``, followed by "is" or "are"."""
    unique = list(dict.fromkeys(names))
    return f"{list_names(unique)} {'is' if len(unique) == 1 else 'are'}"
