"""Task metrics of a worker node, and their format in the result store (docs/reference/metrics.md).

The worker's main process counts tasks and stores a report every 10 s. A report expires after a minute.
Workers therefore need no listening port, and metrics keep working while a broker alarm blocks publishers.
"""

from __future__ import annotations

import json
import operator
import threading
import time
from bisect import bisect_left
from collections import Counter, defaultdict, deque
from dataclasses import asdict, dataclass, field, fields
from typing import TYPE_CHECKING, Any, Final, TypedDict

from clusterkit.runtime.contract import store_keys
from clusterkit.runtime.contract.headers import RELEASE

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    import redis

    from clusterkit.runtime.contract.replies import Outcomes

#: Seconds between reports, and until a report expires.
INTERVAL: Final = 10.0
KEPT: Final = 60
#: Seconds by which a clock may be off; the same as in a deployment's check of the hosts.
CLOCK_TOLERANCE: Final = 30
#: A running node has reported within this many seconds, even if its clock is a little slow.
_RECENT: Final = 3 * INTERVAL
#: A sorted set of node names by report time, and the key prefix of each node's report.
INDEX: Final = store_keys.COUNTS
PREFIX: Final = f"{INDEX}:"
#: Key prefix of the dead-letter counters, followed by `queue:reason`.
DIED: Final = f"{INDEX}:died:"
#: Key prefix of what a solo node runs now (`replies.Running`), followed by its name.
SOLO: Final = f"{INDEX}:solo:"
#: The last report of a node in degraded mode (`Degraded`). It lasts for the default `failed_max_days`.
DEGRADED: Final = f"{INDEX}:degraded:"
_DEGRADED_KEPT: Final = 14 * 86_400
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
#: `Counters.recent` counts the starts in this many seconds, up to this number for each task name.
_RECENT_SECONDS, _RECENT_STARTS = 15.0, 10
#: The number of each task's latest runs that a node remembers, and of the releases that sent its messages.
LATEST_RUNS: Final = 100
_MAX_SENDERS: Final = 10
#: A reply must fit in a message, so only the `MAX_NAMES` latest task names list more runs than this.
_FEW_RUNS: Final = 10
#: Seconds without a retry that end a series of retries. Celery's default `retry_backoff_max` is 600.
_RETRY_GAP: Final = 900


def sender_of(headers: Mapping[str, Any]) -> str | None:
    """Return the release whose task sent a call; "" if the message names none.

    Return None if no task sent it, and for a retry, which is more likely to fail whoever sent it.
    """
    return headers.get(RELEASE) or "" if headers.get("parent_id") and not headers.get("retries") else None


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


class Counters:
    """A worker node's counters by task name. Thread-safe."""

    def __init__(self) -> None:
        self._tasks: dict[str, Counts] = defaultdict(Counts)
        self._starts: dict[str, deque[float]] = defaultdict(lambda: deque(maxlen=_RECENT_STARTS))
        self._latest: dict[str, deque[float | str]] = defaultdict(lambda: deque(maxlen=LATEST_RUNS))
        self._senders: dict[str, dict[str, Counter[str]]] = {}
        #: (task name, one of `BAD_OUTCOMES`) -> the traceback or error of the latest such run.
        self.examples: dict[tuple[str, str], str] = {}
        #: (queue, second on the monotonic clock) -> the number of deferred messages that return then.
        self._returning: Counter[tuple[str, int]] = Counter()
        #: Task name -> when and why a message was last deferred for another release.
        self._incompatible: dict[str, tuple[float, str]] = {}
        #: Task name -> the queue, the number, and the first and last monotonic time of `Retrying`.
        self._retrying: dict[str, tuple[str, int, float, float]] = {}
        self._lock = threading.Lock()
        #: Seconds for which tasks have blocked this process's asyncio event loop; None if it has no loop.
        self.blocked: float | None = None

    def expect(self, tasks: Iterable[str]) -> None:
        """Create counters at 0 for the task names ``tasks``, so that Prometheus sees their first increase.

        Celery's built-in tasks are skipped. If more than `MAX_NAMES` (100) names remain, do nothing.
        """
        own = [task for task in tasks if not task.startswith("celery.")]
        with self._lock:
            if len(own) <= MAX_NAMES:
                self._tasks |= {task: Counts() for task in own if task not in self._tasks}

    def started(self, task: str, waited: float | None, *, redelivered: bool) -> None:
        """Count a task start. ``waited`` is the seconds since the task was sent, or None if unknown."""
        with self._lock:
            counts = self._tasks[task]
            counts.started += 1
            self._starts[task].append(time.monotonic())
            counts.redelivered += redelivered
            if waited is not None:
                counts.waited.add(waited)

    def succeeded(self, task: str, seconds: float) -> None:
        """Count a task that succeeded after ``seconds``."""
        with self._lock:
            counts = self._tasks[task]
            counts.succeeded += 1
            self._retrying.pop(task, None)
            counts.ran.add(seconds)
            self._latest[task].append(seconds)

    def ran_once(self, task: str, waited: Histogram, ran: Histogram) -> None:
        """Count several runs of ``task`` that succeeded on their first delivery.

        ``waited`` is a histogram of the seconds from publish to start, and ``ran`` is one of the run times.
        """
        with self._lock:
            counts, number = self._tasks[task], sum(ran.buckets)
            counts.started += number
            self._starts[task].extend([time.monotonic()] * min(number, _RECENT_STARTS))
            counts.succeeded += number
            self._retrying.pop(task, None)
            counts.waited.merge(waited)
            counts.ran.merge(ran)
            self._latest[task].extend([ran.sum / max(number, 1)] * min(number, LATEST_RUNS))

    def went_wrong(self, task: str, outcome: str, error: str = "") -> None:
        """Count a run that had one of the `BAD_OUTCOMES`, and keep its traceback or ``error`` text."""
        with self._lock:
            counts = self._tasks[task]
            setattr(counts, outcome, getattr(counts, outcome) + 1)
            self.examples[task, outcome] = error
            self._latest[task].append(outcome)

    def retried_from(self, task: str, queue: str) -> None:
        """Add a retry of a message from ``queue`` to the task's series."""
        now = time.monotonic()
        with self._lock:
            _, retries, first, _ = self._retrying.get(task, (queue, 0, now, now))
            self._retrying[task] = (queue, retries + 1, first, now)

    def retrying(self) -> dict[str, Retrying]:
        """Return the series of retries by task name. Forget those without a retry for 15 minutes."""
        current = {}
        with self._lock:
            for task, (queue, retries, first, last) in list(self._retrying.items()):
                if time.monotonic() - last > _RETRY_GAP:
                    del self._retrying[task]
                else:
                    current[task] = Retrying(queue=queue, retries=retries, seconds=round(last - first))
        return current

    def sent_by(self, sender: str | None, task: str, *outcomes: str, number: int = 1) -> None:
        """Count the ``outcomes`` of ``number`` runs once more, for their ``sender`` (`sender_of`)."""
        if sender is None:
            return
        with self._lock:
            if sender not in self._senders:
                if len(self._senders) >= _MAX_SENDERS:
                    del self._senders[next(iter(self._senders))]
                self._senders[sender] = defaultdict(Counter)
            runs = self._senders[sender][task]
            for outcome in outcomes:
                runs[outcome] += number

    def loop_blocked(self, seconds: float) -> None:
        """Count ``seconds`` in which a task blocked the asyncio event loop."""
        self.blocked = (self.blocked or 0.0) + seconds

    def deferred(self, task: str) -> None:
        """Count a message that is delayed because of `concurrency_limit`, `unique_key` or `debounce`."""
        with self._lock:
            self._tasks[task].deferred += 1

    def incompatible(self, task: str, reason: str) -> None:
        """Count a message that is deferred because this node's code cannot run it."""
        with self._lock:
            if task not in self._tasks and len(self._incompatible) >= MAX_NAMES:
                task = OTHER  # a sender can make up any number of names
            self._tasks[task].incompatible += 1
            self._incompatible[task] = time.monotonic(), reason
            self.examples[task, "incompatible"] = reason

    def recently_incompatible(self) -> dict[str, str]:
        """Return the latest reason for each task name that was `incompatible` in the last minute."""
        since = time.monotonic() - KEPT
        with self._lock:
            return {task: reason for task, (at, reason) in self._incompatible.items() if at > since}

    def returns(self, queue: str, seconds: int) -> None:
        """Note that a deferred message returns to ``queue`` in ``seconds``."""
        with self._lock:
            self._returning[queue, round(time.monotonic()) + seconds] += 1

    def still_deferred(self) -> dict[str, int]:
        """Return the number of messages that this node has deferred and that have not returned, by queue."""
        now, counts = time.monotonic(), Counter[str]()
        with self._lock:
            self._returning = Counter({key: count for key, count in self._returning.items() if key[1] > now})
            for (queue, _), count in self._returning.items():
                counts[queue] += count
        return dict(counts)

    def deduplicated(self, task: str) -> None:
        """Count a call of ``task`` that was skipped because it duplicates another call."""
        with self._lock:
            self._tasks[task].deduplicated += 1

    def ran(self) -> tuple[int, float]:
        """Return the number of successful tasks and their total run time in seconds."""
        with self._lock:
            counted = self._tasks.values()
            return sum(counts.succeeded for counts in counted), sum(counts.ran.sum for counts in counted)

    def outcomes(self, but: str, *, with_latest: bool) -> Outcomes:
        """Return the counters by which a rollout compares releases, except those of the task ``but``."""
        since = time.monotonic() - _RECENT_SECONDS
        fields = ("started", "succeeded", "incompatible", *BAD_OUTCOMES)
        with self._lock:
            tasks = {task: counts for task, counts in self._tasks.items() if task != but}
            listed = self._latest.keys() & tasks if with_latest else ()
            newest = sorted(listed, key=lambda task: max(self._starts[task], default=0), reverse=True)
            latest = {task: list(self._latest[task]) for task in newest[:MAX_NAMES]}
            latest |= {task: list(self._latest[task])[-_FEW_RUNS:] for task in newest[MAX_NAMES:]}
            return {
                "recent": sum(
                    at > since for task, start in self._starts.items() if task != but for at in start
                ),
                "tasks": {
                    task: {field: getattr(of, field) for field in fields} for task, of in tasks.items()
                },
                "senders": {
                    sender: {task: dict(runs) for task, runs in sent.items() if task in tasks}
                    for sender, sent in self._senders.items()
                },
                "latest": {
                    task: [run if isinstance(run, str) else round(run, 3) for run in runs]
                    for task, runs in latest.items()
                },
            }

    def tasks(self, names: float = MAX_NAMES) -> dict[str, Counts]:
        """Return a copy of the counters of the first ``names`` task names, and of the rest as `OTHER`."""
        copies: dict[str, Counts] = defaultdict(Counts)
        with self._lock:
            for position, (task, counts) in enumerate(self._tasks.items()):
                copies[task if position < names else OTHER].merge(counts)
        return dict(copies)


counters = Counters()


class Expected(TypedDict, total=False):
    """What should be running, according to the last deployment. JSON returns each tuple as a list."""

    nodes: dict[str, Sequence[str]]  # node name -> queues
    external: dict[str, tuple[Sequence[str], bool]]  # node name -> queues, and whether it may scale to zero
    scheduler: bool
    servers: list[tuple[str, str, str, int]]  # host, service, address and port of each TLS endpoint


def expected(store: redis.Redis) -> Expected:
    """Return the record of the last deployment, or {} if the store has none."""
    found: Expected = json.loads(store.get(EXPECTED) or "{}")
    return found


class Degraded(TypedDict):
    """The node that last ran an untested version of Celery, and so kept no failed tasks."""

    node: str
    celery: str
    at: float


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


class Standstill(TypedDict):
    """For how many ``seconds`` all slots of a node have been occupied without a task finishing."""

    seconds: int
    tasks: list[str]  # the names of the tasks in the slots
    usual: float | None  # the seconds of their longest successful run; None if there is nothing to compare
    allowed: float  # the seconds that their `clusterkit_stalled_after` or the node's profile allows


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
    """By queue: running tasks (without those on the fast path), and `Counters.still_deferred`."""
    standstill: Standstill | None = None
    clock_ahead: float | None = None
    """The node's `clock_ahead` in seconds."""
    retrying: dict[str, Retrying] = field(default_factory=dict)
    """By task name."""
    started: float = 0
    """The Unix time at which the node's process started. Earlier attempts on this node are over."""
    occupants: dict[str, dict[str, int]] = field(default_factory=dict)
    """Queue -> task name -> the slots that it occupies now."""
    direct: bool = False
    """Whether the node accepts a control command that is published to its own queue."""

    @classmethod
    def from_json(cls, data: dict[str, Any]) -> Report:
        """Build a report from its JSON form in the result store."""
        tasks = {task: Counts.from_json(counts) for task, counts in data["tasks"].items()}
        converted: dict[str, Any] = {"queues": tuple(data["queues"]), "tasks": tasks}
        return cls(**_known(cls, data) | converted)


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
