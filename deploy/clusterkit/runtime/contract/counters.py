"""Task metrics of a worker node, and their format in the result store (docs/reference/metrics.md).

The worker's main process counts tasks and stores a report every 10 s. A report expires after a minute.
Workers therefore need no listening port, and metrics keep working while a broker alarm blocks publishers.
"""

from __future__ import annotations

import operator
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass, field, fields
from typing import Any, Final, TypedDict

from clusterkit.runtime.contract import store_keys

#: Seconds between reports, and until a report expires.
INTERVAL: Final = 10.0
KEPT: Final = 60
#: Seconds by which a clock may be off; the same as in a deployment's check of the hosts.
CLOCK_TOLERANCE: Final = 30
#: A sorted set of node names by report time, and the key prefix of each node's report.
INDEX: Final = store_keys.COUNTS
PREFIX: Final = f"{INDEX}:"
#: Key prefix of the dead-letter counters, followed by `queue:reason`.
DIED: Final = f"{INDEX}:died:"
#: Key prefix of what a solo node runs now (`replies.Running`), followed by its name.
SOLO: Final = f"{INDEX}:solo:"
#: The last report of a node in degraded mode (`Degraded`).
DEGRADED: Final = f"{INDEX}:degraded:"
#: Who runs a deployment, and the lease that the command renews while it lives.
DEPLOYER, DEPLOYER_LEASE = f"{INDEX}:deployer", f"{INDEX}:deployer:lease"
#: Written by each deployment (`Expected`).
EXPECTED: Final = store_keys.EXPECTED

#: Upper bounds of the histogram buckets in seconds. A final bucket holds the rest.
BOUNDS: Final = (0.01, 0.05, 0.25, 1.0, 5.0, 30.0, 120.0, 600.0, 3600.0)
#: Task names per node that get their own metrics. Further names are reported as `OTHER`.
MAX_NAMES: Final = 100
OTHER: Final = "other"

#: The counters by which a rollout compares two releases.
BAD_OUTCOMES: Final = ("failed", "retried", "requeued", "rejected")
#: The number of each task's latest runs that a node remembers.
LATEST_RUNS: Final = 100


def _known(kind: type[Any], data: dict[str, Any]) -> dict[str, Any]:
    return {field.name: data[field.name] for field in fields(kind) if field.name in data}


@dataclass
class Histogram:
    """A histogram of durations in seconds, with the buckets of `BOUNDS`."""

    sum: float = 0.0
    buckets: list[int] = field(default_factory=lambda: [0] * (len(BOUNDS) + 1))

    def add(self, seconds: float) -> None:
        """Record one duration."""
        self.sum += seconds
        self.buckets[bisect_left(BOUNDS, seconds)] += 1

    def merge(self, other: Histogram) -> None:
        """Record all durations of ``other``."""
        self.sum += other.sum
        self.buckets = list(map(operator.add, self.buckets, other.buckets))


@dataclass
class Counts:
    """The counters of one task name."""

    started: int = 0
    redelivered: int = 0
    """Started tasks whose message was redelivered."""
    succeeded: int = 0
    failed: int = 0
    retried: int = 0
    requeued: int = 0
    """Runs whose message was requeued, as after a lost process or `Reject(requeue=True)`."""
    rejected: int = 0
    """Messages that the worker dead-lettered."""
    deferred: int = 0
    """Messages that were delayed because of `concurrency_limit`, `unique_key` or `debounce`."""
    deduplicated: int = 0
    """Skipped duplicate calls of a unique task. They also count as started and succeeded."""
    incompatible: int = 0
    """Messages that were deferred for another release."""
    waited: Histogram = field(default_factory=Histogram)
    """The time from the publish or the ETA to the start."""
    ran: Histogram = field(default_factory=Histogram)
    """The run time of successful tasks."""

    @classmethod
    def from_json(cls, data: dict[str, Any]) -> Counts:
        """Build the counters from their JSON form in the result store."""
        histograms = {name: Histogram(**_known(Histogram, data[name])) for name in ("waited", "ran")}
        return cls(**{**_known(cls, data), **histograms})

    def merge(self, other: Counts) -> None:
        """Add all counters of ``other``."""
        for name, value in vars(other).items():
            if isinstance(value, Histogram):
                getattr(self, name).merge(value)
            else:
                setattr(self, name, getattr(self, name) + value)


class Retrying(TypedDict):
    """The ``retries`` of one task name on a node since its last success there."""

    queue: str  # of the latest retry
    retries: int
    seconds: int  # from the first of these retries to the latest


class Expected(TypedDict, total=False):
    """What should be running, according to the last deployment. JSON returns each tuple as a list."""

    nodes: dict[str, Sequence[str]]  # node name -> queues
    external: dict[str, tuple[Sequence[str], bool]]  # node name -> queues, and whether it may scale to zero
    scheduler: bool
    servers: list[tuple[str, str, str, int]]  # host, service, address and port of each TLS endpoint


class Degraded(TypedDict):
    """The node that last ran an untested version of Celery, and so kept no failed tasks."""

    node: str
    celery: str
    at: float


class Stall(TypedDict):
    """For how many ``seconds`` all slots of a node have been occupied without a task finishing."""

    seconds: int
    tasks: list[str]  # the names of the tasks in the slots
    usual: float | None  # the seconds of their longest successful run; None if there is nothing to compare
    allowed: float  # the seconds that their `clusterkit_stalled_after` or the node's profile allows


class Crash(TypedDict):
    """The death of a pool process while it ran the task ``id``, ``age`` seconds ago."""

    task: str
    id: str
    age: int
    detail: str  # the signal, and the last memory size


class Pinning(TypedDict):
    """A task that has run for ``seconds``, and meanwhile keeps its queue's later messages on disk."""

    task: str
    id: str
    seconds: int


@dataclass(frozen=True)
class Report:
    """The metrics that a worker node periodically stores. Field names are JSON keys: do not rename them."""

    pool: str
    release: str
    slots: int
    """The node's concurrency."""
    busy: int
    """The number of running tasks."""
    queues: tuple[str, ...]
    """The queues that the node consumes from now."""
    final: bool
    """Whether this is the final report of a node that has stopped."""
    tasks: dict[str, Counts]
    sizing: dict[str, float] | None = None
    """With autosizing: `need` (slots wanted), `capacity` (slots possible), `since` (last resize time)."""
    host: dict[str, float] | None = None
    """The host's free capacity (`util.host_capacity`)."""
    blocked: float | None = None
    """The seconds for which async tasks have blocked the event loop of the main process, if it has one."""
    running: dict[str, int] = field(default_factory=dict)
    deferred: dict[str, int] = field(default_factory=dict)
    """By queue: running tasks (without those on the fast path), and messages that are still deferred."""
    standstill: Stall | None = None
    clock_ahead: float | None = None
    """The seconds by which the node's clock is ahead of the result store's."""
    retrying: dict[str, Retrying] = field(default_factory=dict)
    """By task name."""
    started: float = 0
    """The Unix time at which the node's process started. Earlier attempts on this node are over."""
    occupants: dict[str, dict[str, int]] = field(default_factory=dict)
    """Queue -> task name -> the slots that it occupies now."""
    direct: bool = False
    """Whether the node accepts a control command that is published to its own queue."""
    crashes: list[Crash] = field(default_factory=list)
    """The latest crashes of the last hour."""
    pinning: dict[str, Pinning] = field(default_factory=dict)
    """By queue: the oldest running task, unless the broker compacts its logs."""
    restarts: int = 0
    """How often in a row the node has died, and was back within a minute."""

    @classmethod
    def from_json(cls, data: dict[str, Any]) -> Report:
        """Build a report from its JSON form in the result store."""
        tasks = {task: Counts.from_json(counts) for task, counts in data["tasks"].items()}
        converted: dict[str, Any] = {"queues": tuple(data["queues"]), "tasks": tasks}
        return cls(**_known(cls, data) | converted)
