"""The metrics as a person watches them: what a cluster does each second, and since when.

Prometheus gets counters. Worker nodes report theirs every ten seconds and the broker counts every five, so
how fast they grow is told of the last half minute, by readings five seconds apart.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from prometheus_client.parser import text_string_to_metric_families

from clusterkit.ops.remote.problems import SILENT
from clusterkit.runtime._config.counters import BOUNDS
from clusterkit.runtime._config.x_death import DEAD_LETTERS
from clusterkit.runtime.services.metrics import SOURCES

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from clusterkit.ops.inventory.model import Cluster

#: Seconds between two readings.
INTERVAL: Final = 5.0
#: Readings of the last half minute.
_LATELY: Final = 6
#: Readings that a trend goes back: ten minutes.
_TREND: Final = 120
#: Seconds after which it is told that a worker node has no free slot.
_LONG: Final = 60
#: Share of tasks whose longest wait is told.
_MOST: Final = 0.95
#: How the names of counters end; all others also fall.
_COUNTERS: Final = ("_total", "_count", "_sum", "_bucket")

Labels = tuple[tuple[str, str], ...]
#: Metric -> labels -> value.
Samples = dict[str, dict[Labels, float]]


@dataclass(frozen=True)
class QueueFigures:
    """A queue: messages, and how many came and were finished each second, once that is known."""

    name: str
    ready: int
    unacknowledged: int
    consumers: int
    came: float | None
    finished: float | None
    trend: tuple[float, ...]
    """How many were ready, the last at the end."""

    @property
    def is_left_alone(self) -> bool:
        """Whether tasks wait and nobody takes them; dead letters are to wait."""
        return self.ready > 0 and not self.consumers and self.name != DEAD_LETTERS


@dataclass(frozen=True)
class NodeFigures:
    """A worker node; ``problem`` is empty when it takes tasks."""

    name: str
    busy: int
    slots: int
    began: float | None
    """Tasks a second."""
    waited: float | None
    """Seconds that 95 % of the tasks waited at most which began lately; None if none did."""
    problem: str
    trend: tuple[float, ...]
    """How many of its slots were busy."""


@dataclass(frozen=True)
class TaskFigures:
    """The tasks of one name, on all worker nodes. Failures and retries are counted since the nodes began."""

    name: str
    began: float | None
    """Tasks a second."""
    failed: int
    failed_lately: int
    retried: int
    retried_lately: int
    ran: float | None
    """Seconds that each took that returned, on average: of the last ones, or of all if none did lately."""
    trend: tuple[float, ...]
    """How many began each second."""


@dataclass(frozen=True)
class Figures:
    """All of it; ``silent`` are the sources that did not answer, as in `runtime.services.metrics.SOURCES`."""

    queues: tuple[QueueFigures, ...] = ()
    nodes: tuple[NodeFigures, ...] = ()
    tasks: tuple[TaskFigures, ...] = ()
    silent: tuple[str, ...] = ()
    dead_letters_lately: int = 0

    @property
    def dead_letters(self) -> int:
        """Tasks that no worker could run, and that wait for a person."""
        return sum(queue.ready for queue in self.queues if queue.name == DEAD_LETTERS)


class Watch:
    """Makes figures of the metrics that it is given again and again."""

    def __init__(self) -> None:
        self._at = 0.0
        self._last: Samples = {}
        #: By how much all grew from one reading to the next, and in how many seconds.
        self._steps: deque[tuple[float, Samples]] = deque(maxlen=_LATELY)
        self._trends: dict[tuple[str, str], deque[float]] = defaultdict(lambda: deque(maxlen=_TREND))
        #: Since when a worker node has had no free slot and begun no task.
        self._full: dict[str, float] = {}

    def take(self, text: str, at: float, drained: Collection[str] = ()) -> Figures:
        """Return the figures with what the metrics say in Prometheus' ``text`` form.

        ``at`` is in seconds, by a clock that only goes forward; ``drained`` are the worker nodes that are to
        run no tasks.
        """
        now = _parsed(text)
        silent = tuple(
            source for source, up in _sums(now, "clusterkit_source_up", "source").items() if not up
        )
        if silent:  # what it counts meanwhile comes in one go, when it is back
            self._steps.clear()
        elif self._last:
            self._steps.append((at - self._at, _grown(now, self._last)))
        self._at, self._last = at, {} if silent else now
        # Worker nodes report at every other reading.
        steps = list(self._steps)[len(self._steps) % 2 :]
        lately = _Growth(sum(seconds for seconds, _ in steps), _added(grown for _, grown in steps))
        return Figures(
            tuple(self._queues(now, lately)),
            tuple(self._nodes(now, lately, drained)),
            tuple(self._tasks(now, lately)),
            silent,
            round(sum(lately.of("clusterkit_dead_letters_total", "queue").values())),
        )

    def _trend(self, kind: str, name: str, value: float) -> tuple[float, ...]:
        self._trends[kind, name].append(value)
        return tuple(self._trends[kind, name])

    def _queues(self, now: Samples, lately: _Growth) -> Iterable[QueueFigures]:
        ready, held, consumers = (
            _sums(now, f"clusterkit_queue_{what}", "queue")
            for what in ("messages_ready", "messages_unacknowledged", "consumers")
        )
        finished = lately.of("clusterkit_queue_messages_acknowledged_total", "queue")
        more = [
            lately.of(f"clusterkit_queue_messages_{what}", "queue") for what in ("ready", "unacknowledged")
        ]
        counted = "clusterkit_queue_messages_acknowledged_total" in now  # not by an older release
        for name, messages in ready.items():
            came = max(finished[name] + sum(one[name] for one in more), 0)
            yield QueueFigures(
                name,
                int(messages),
                int(held[name]),
                int(consumers[name]),
                lately.a_second(came) if counted else None,
                lately.a_second(finished[name]) if counted else None,
                self._trend("queue", name, messages),
            )

    def _nodes(self, now: Samples, lately: _Growth, drained: Collection[str]) -> Iterable[NodeFigures]:
        up, consuming, busy, slots = (
            _sums(now, f"clusterkit_{what}", "node")
            for what in ("node_up", "node_consuming", "worker_busy_slots", "worker_slots")
        )
        began = lately.of("clusterkit_tasks_started_total", "node")
        waited = lately.buckets("clusterkit_task_wait_seconds_bucket", "node")
        at_last = (
            _sums(self._steps[-1][1], "clusterkit_tasks_started_total", "node") if self._steps else began
        )
        for name in dict.fromkeys((*up, *busy, *drained)):
            if slots[name] and busy[name] >= slots[name] and not at_last[name]:
                self._full.setdefault(name, self._at)
            else:
                self._full.pop(name, None)
            full = self._at - self._full.get(name, self._at)
            if name in drained:
                problem = "drained"
            elif not up[name]:
                problem = SILENT
            elif not consuming[name]:
                problem = "takes no tasks"
            else:
                problem = f"full for {full // 60:.0f}m" if full >= _LONG else ""
            yield NodeFigures(
                name,
                int(busy[name]),
                int(slots[name]),
                lately.a_second(began[name]),
                _within(waited[name]),
                problem,
                self._trend("node", name, busy[name]),
            )

    def _tasks(self, now: Samples, lately: _Growth) -> Iterable[TaskFigures]:
        failed, retried = (
            _sums(now, f"clusterkit_tasks_{what}_total", "task") for what in ("failed", "retried")
        )
        began, fails, retries = (
            lately.of(f"clusterkit_tasks_{what}_total", "task") for what in ("started", "failed", "retried")
        )
        ran = [
            [_sums(samples, f"clusterkit_task_run_seconds_{what}", "task") for what in ("sum", "count")]
            for samples in (lately.samples, now)
        ]
        for name, ever in _sums(now, "clusterkit_tasks_started_total", "task").items():
            if not ever:
                continue
            a_second = lately.a_second(began[name])
            yield TaskFigures(
                name,
                a_second,
                int(failed[name]),
                round(fails[name]),
                int(retried[name]),
                round(retries[name]),
                next((sums[name] / counts[name] for sums, counts in ran if counts[name]), None),
                self._trend("task", name, a_second or 0),
            )


def silence(cluster: Cluster, source: str) -> str:
    """Return what there is to say when metrics lack what one of their sources has."""
    return f"no figures of the {SOURCES[source]}: {cluster.log_command('metrics', 'flower')} says why"


@dataclass(frozen=True)
class _Growth:
    """By how much all grew in so many ``seconds``; 0 when that is not known yet."""

    seconds: float
    samples: Samples

    def of(self, metric: str, label: str) -> dict[str, float]:
        return _sums(self.samples, metric, label)

    def a_second(self, growth: float) -> float | None:
        return growth / self.seconds if self.seconds else None

    def buckets(self, metric: str, label: str) -> dict[str, dict[float, float]]:
        """Return how many were at most so long, by the value of ``label``."""
        found: dict[str, dict[float, float]] = defaultdict(lambda: defaultdict(float))
        for labels, value in self.samples.get(metric, {}).items():
            of = dict(labels)
            found[of[label]][float(of["le"])] += value
        return found


def _parsed(text: str) -> Samples:
    found: Samples = defaultdict(dict)
    for family in text_string_to_metric_families(text):
        for one in family.samples:
            found[one.name][tuple(sorted(one.labels.items()))] = one.value
    return found


def _sums(samples: Samples, metric: str, label: str) -> dict[str, float]:
    """Return the sum of a metric for each value of ``label``, and 0 for others."""
    found: dict[str, float] = defaultdict(float)
    for labels, value in samples.get(metric, {}).items():
        found[dict(labels)[label]] += value
    return found


def _grown(now: Samples, before: Samples) -> Samples:
    """Return by how much all grew that did.

    A counter that is new counts from 0 if its worker was there: a worker that was silent comes back with all
    that it ever counted.
    """
    known = _sums(before, "clusterkit_worker_slots", "worker").keys()
    grown: Samples = defaultdict(dict)
    for metric, samples in now.items():
        earlier, falls = before.get(metric, {}), not metric.endswith(_COUNTERS)
        for labels, value in samples.items():
            start = earlier.get(labels, 0.0 if dict(labels).get("worker") in known else value)
            growth = value - start if falls or value >= start else value  # it began anew
            if growth:
                grown[metric][labels] = growth
    return grown


def _added(all_samples: Iterable[Samples]) -> Samples:
    total: Samples = defaultdict(lambda: defaultdict(float))
    for samples in all_samples:
        for metric, values in samples.items():
            for labels, value in values.items():
                total[metric][labels] += value
    return total


def _within(buckets: dict[float, float]) -> float | None:
    """Return the seconds within which 95 % were, as Prometheus' ``histogram_quantile`` has it."""
    wanted = _MOST * max(buckets.values(), default=0)
    start = below = 0.0
    for end in (*BOUNDS, math.inf):
        count = buckets.get(end, 0)
        if count >= wanted > 0:
            return start if math.isinf(end) else start + (end - start) * (wanted - below) / (count - below)
        start, below = end, count
    return None
