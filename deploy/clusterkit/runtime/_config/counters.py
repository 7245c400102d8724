"""What a worker node counts of its tasks, and how the result store has it (docs/reference/metrics.md).

Counting is done in the main process where a task begins and ends: a few additions. Every ten seconds the node
writes all of it, so that nobody has to ask the node, no host listens for that, and it works while the broker
holds publishers back. What a node wrote is forgotten a minute later.
"""

from __future__ import annotations

import json
import threading
import time
from bisect import bisect_left
from copy import deepcopy
from dataclasses import asdict, dataclass, field, fields, replace
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Iterable

    import redis

#: Seconds between two writes, and for which the result store keeps one.
INTERVAL: Final = 10.0
KEPT: Final = 60
#: Seconds within which each that runs has written one, also when its clock is a little behind.
_LATELY: Final = 3 * INTERVAL
#: Where the store has them: the names of the nodes by when they last wrote, and, with a name, what it wrote.
INDEX: Final = "clusterkit:executions:counts"
PREFIX: Final = f"{INDEX}:"
#: Where it has what the host of a node has left; the node's name follows. Not in its report: an older
#: exporter reads none that has a field which it does not know.
HOST: Final = f"{INDEX}:host:"
#: Where it has how many messages became dead letters; the queue and the broker's reason follow.
DIED: Final = f"{INDEX}:died:"
#: Where it has what there should be, as each deployment writes it: the nodes of the inventory with their
#: queues, and the servers that have certificates.
EXPECTED: Final = "clusterkit:expected"
#: Header: when a task was submitted, in seconds since 1970.
SENT: Final = "clusterkit-sent"

#: Upper ends of a histogram's buckets, in seconds; above the last there is another one.
BOUNDS: Final = (0.01, 0.05, 0.25, 1.0, 5.0, 30.0, 120.0, 600.0, 3600.0)
#: Tasks that are counted by name; all others of a node are counted together.
MOST_NAMES: Final = 100
OTHER: Final = "other"


def _known(kind: type[Any], said: dict[str, Any]) -> dict[str, Any]:
    """Return what ``kind`` has a field for: a newer worker node may say more."""
    return {one.name: said[one.name] for one in fields(kind) if one.name in said}


@dataclass
class Histogram:
    """How often something took how long."""

    sum: float = 0.0
    """Seconds, all together."""
    buckets: list[int] = field(default_factory=lambda: [0] * (len(BOUNDS) + 1))

    def add(self, seconds: float) -> None:
        """Count one that took ``seconds``."""
        self.sum += seconds
        self.buckets[bisect_left(BOUNDS, seconds)] += 1


@dataclass
class Counts:
    """What became of the tasks of one name."""

    started: int = 0
    redelivered: int = 0
    """Of those started, how many the broker had delivered before."""
    succeeded: int = 0
    failed: int = 0
    retried: int = 0
    waited: Histogram = field(default_factory=Histogram)
    """From when it was submitted, or was due, until it began."""
    ran: Histogram = field(default_factory=Histogram)
    """Those that succeeded."""

    @classmethod
    def from_json(cls, said: dict[str, Any]) -> Counts:
        """Return what a worker node wrote."""
        histograms = {name: Histogram(**_known(Histogram, said[name])) for name in ("waited", "ran")}
        return cls(**{**_known(cls, said), **histograms})


class Counters:
    """The counts of a worker node, by task. The pool's threads may use it, too."""

    def __init__(self) -> None:
        self._tasks: dict[str, Counts] = {}
        self._lock = threading.Lock()

    def expect(self, tasks: Iterable[str]) -> None:
        """Count ``tasks`` from 0, unless there are too many: they would take the names of those that run.

        Prometheus does not know of a counter that it first sees at 30 that it grew by as much.
        """
        own = [task for task in tasks if not task.startswith("celery.")]
        with self._lock:
            if len(own) <= MOST_NAMES:
                self._tasks = {**{task: Counts() for task in own}, **self._tasks}

    def _of(self, task: str) -> Counts:
        counts = self._tasks.get(task)
        if counts is None:
            name = task if len(self._tasks) < MOST_NAMES else OTHER
            if name not in self._tasks:
                self._tasks[name] = Counts()
            counts = self._tasks[name]
        return counts

    def started(self, task: str, waited: float | None, *, redelivered: bool) -> None:
        """Count a task that begins, ``waited`` seconds after it was submitted if that is known."""
        with self._lock:
            counts = self._of(task)
            counts.started += 1
            counts.redelivered += redelivered
            if waited is not None:
                counts.waited.add(waited)

    def succeeded(self, task: str, seconds: float) -> None:
        """Count a task that took ``seconds``."""
        with self._lock:
            counts = self._of(task)
            counts.succeeded += 1
            counts.ran.add(seconds)

    def failed(self, task: str) -> None:
        """Count a task that raised, or exceeded its time limit."""
        with self._lock:
            self._of(task).failed += 1

    def retried(self, task: str) -> None:
        """Count a task that asked to be run again."""
        with self._lock:
            self._of(task).retried += 1

    def ran(self) -> tuple[int, float]:
        """Return how many tasks succeeded, and how many seconds these took, all together."""
        with self._lock:
            counted = self._tasks.values()
            return sum(one.succeeded for one in counted), sum(one.ran.sum for one in counted)

    def tasks(self) -> dict[str, Counts]:
        """Return the counts by task, as they are now."""
        with self._lock:
            return deepcopy(self._tasks)


#: This process's.
counters = Counters()


@dataclass(frozen=True)
class Report:
    """What a worker node says of itself."""

    pool: str
    release: str
    slots: int
    """Tasks that it can run at once."""
    busy: int
    """Tasks that it runs."""
    queues: tuple[str, ...]
    """Those that it takes tasks from at the moment."""
    ended: bool
    """Whether it has stopped, and this is its last word."""
    tasks: dict[str, Counts]
    sizing: dict[str, float] | None = None
    """Of one that sizes itself: `need`, the slots that its work would take; `room`, those that it can get;
    and `since`, when it got those that it has, in seconds since 1970."""
    host: dict[str, float] | None = None
    """What its host has left (`base.hostroom`)."""

    @classmethod
    def from_json(cls, said: dict[str, Any]) -> Report:
        """Return what a node wrote."""
        tasks = {task: Counts.from_json(counts) for task, counts in said["tasks"].items()}
        return cls(**{**_known(cls, said), "queues": tuple(said["queues"]), "tasks": tasks})


def write(store: redis.Redis, node: str, report: Report) -> list[str]:
    """Have ``store`` keep the ``report`` of the worker node that Celery knows as ``node``, for a while.

    Returns the names of all that wrote one lately.

    Raises:
        redis.exceptions.RedisError: the store does not answer.
    """
    now = time.time()
    # Without what only some have: an exporter of an older release knows nothing of it.
    said = {name: value for name, value in asdict(report).items() if value is not None}
    host = said.pop("host", None)
    with store.pipeline(transaction=False) as commands:
        commands.set(PREFIX + node, json.dumps(said), ex=KEPT)
        commands.set(HOST + node, json.dumps(host), ex=KEPT)
        commands.zadd(INDEX, {node: now})
        # Later than its report: clocks differ.
        commands.zremrangebyscore(INDEX, 0, now - 10 * KEPT)
        commands.zrange(INDEX, now - _LATELY, "+inf", byscore=True)
        return [node.decode() for node in commands.execute()[-1]]


def read(store: redis.Redis) -> dict[str, Report]:
    """Return the last report of each worker node that wrote one in the last minute, by Celery's name.

    Raises:
        redis.exceptions.RedisError: the store does not answer.
    """
    index: Any = store.zrange(INDEX, 0, -1)
    nodes = [node.decode() for node in index]
    keys = [prefix + node for prefix in (PREFIX, HOST) for node in nodes]
    found: list[Any] = store.mget(keys) if keys else []
    return {
        node: replace(Report.from_json(json.loads(report)), host=json.loads(host or "null"))
        for node, report, host in zip(nodes, found[: len(nodes)], found[len(nodes) :], strict=True)
        if report
    }
