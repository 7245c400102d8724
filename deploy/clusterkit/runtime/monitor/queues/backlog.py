"""How long each queue's tasks wait, as `wait_meter` has stored it, and why a queue is late.

The status, `queue list`, the pages and the exporter all read this one record.
"""

from __future__ import annotations

import json
from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from clusterkit.runtime.contract.store_keys import WAITS
from clusterkit.runtime.monitor.durations import duration
from clusterkit.runtime.monitor.queues.dead_message import readable

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    import redis

    from clusterkit.runtime.contract.counters import Report
    from clusterkit.runtime.monitor.queues.statistics import Queue

#: `Wait.held_by` -> why the queue is late.
_HOLDS: Final = {
    "rate": "the rate limit of {} holds its tasks",
    "key": "the limit per key of {} holds its tasks",
    "release": "no worker node's release can run the calls of {}",
    "delay": "calls of {} are overdue in the broker's delay queues",
}
#: The most task names in a sentence.
_NAMED: Final = 3


@dataclass(frozen=True)
class Wait:
    """The age of a queue's oldest due task that has not started. Field names are JSON keys."""

    seconds: float | None = None
    """0 if no task waits, and None if it is unknown."""
    is_late: bool = False
    task: str = ""
    """The name of that task, if the history has it."""
    held_by: str = ""
    """One of `_HOLDS`, or "" if the task only needs a slot."""


@dataclass(frozen=True)
class Waits:
    """The waits of the task queues. It is empty while Flower does not run."""

    by_queue: dict[str, Wait]

    def of(self, queue: str) -> Wait:
        """Return the wait of ``queue``, which may be unknown."""
        return self.by_queue.get(queue, Wait())


def read(store: redis.Redis) -> Waits:
    """Return the latest measurement. Errors of ``store`` propagate."""
    stored: Any = store.get(WAITS)
    return Waits({name: Wait(**fields) for name, fields in json.loads(stored or "{}").items()})


def shown(seconds: float) -> str:
    """Format a wait, for example as `45s`, `1m 50s` or `3h 20m`."""
    minutes, rest = divmod(round(seconds), 60)
    return duration(round(seconds)) + (f" {rest}s" if 0 < minutes < 60 and rest else "")  # noqa: PLR2004


def reason(queue: Queue, wait: Wait, reports: Iterable[Report], paused: Collection[str]) -> str:
    """Return why the tasks of ``queue`` wait, as a clause, or "" if nothing shows it."""
    nodes = [report for report in reports if queue.name in report.queues]
    if queue.name in paused:
        return "it is paused"
    if queue.counted and not queue.consumers:
        return "it has no worker node"
    if wait.held_by in _HOLDS:
        return _HOLDS[wait.held_by].format(readable(wait.task))
    slots = Counter[str]()
    for name in sorted({name for node in nodes for name in node.occupants}):
        for task, count in occupants(name, nodes).items():
            slots[task if name == queue.name else f"{task} of queue {name}"] = count
    return f"its slots run {', '.join(task for task, _ in slots.most_common(_NAMED))}" if slots else ""


def occupants(name: str, reports: Iterable[Report]) -> dict[str, int]:
    """Return how many slots each task of the queue ``name`` occupies, by task name, the most first."""
    slots = Counter[str]()
    for report in reports:
        slots.update({} if report.final else report.occupants.get(name, {}))
    return dict(slots.most_common())
