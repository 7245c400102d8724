"""Measurements and phrases that the catalogue's entries, the exporter and the commands share."""

from __future__ import annotations

from itertools import pairwise
from typing import TYPE_CHECKING, Any, Final

from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.contract.queues import DELAY_PREFIX, OTHER_DUE, due_queue
from clusterkit.runtime.contract.x_death import DEAD_LETTERS
from clusterkit.runtime.monitor.quorum_members import REDUNDANT

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping

    from clusterkit.runtime.monitor.queues.statistics import Queue

_MAX_NAMES: Final = 3
#: Seconds of lag at which the result store counts a replica as down (`min-replicas-max-lag`).
_MAX_LAG: Final = 10
#: The number of samples that show that a queue does not forward delayed tasks, or the rarer dead letters.
_DELAYED_SAMPLES, _DEAD_SAMPLES = 8, 2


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


def not_forwarded(queues: Iterable[Queue]) -> dict[str, int]:
    """Return how many delayed tasks or dead letters each of ``queues`` has stopped forwarding.

    RabbitMQ keeps an expired or rejected message in its queue until the target has confirmed it. A busy delay
    queue always holds a few such messages, so only a number that never falls is evidence.
    """
    stopped = {}
    for queue in queues:
        is_delay = queue.name.startswith(DELAY_PREFIX) and queue.name != OTHER_DUE
        needed = _DELAYED_SAMPLES if is_delay else _DEAD_SAMPLES
        counts = queue.samples.held[-needed:]
        never_falls = all(before <= after for before, after in pairwise(counts))
        if queue.held and len(counts) == needed and counts[0] > 0 and never_falls:
            stopped[queue.name] = queue.held
    return stopped


def replicas_in_sync(info: Mapping[str, Any]) -> set[str]:
    """Return the addresses of the result store's replicas that are in sync, from the master's `INFO`."""
    replicas = [info[f"slave{number}"] for number in range(info["connected_slaves"])]
    # A replica that has received the data, but has not loaded it, is online with offset 0.
    return {
        replica["ip"]
        for replica in replicas
        if replica["state"] == "online" and replica["offset"] > 0 and replica["lag"] < _MAX_LAG
    }


def delayed_tasks(queues: Mapping[str, Queue]) -> int | None:
    """Return the number of tasks in the delay queues, or None while one of those has no statistics."""
    delay_queues = [queue for name, queue in queues.items() if name.startswith(DELAY_PREFIX)]
    is_known = all(queue.counted for queue in delay_queues)
    return sum(queue.messages for queue in delay_queues) if is_known else None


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
