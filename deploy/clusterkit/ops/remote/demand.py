"""How many hosts the work of a worker node takes, from what nodes report and what waits at the broker.

How long a task that is sent now will wait is the length of its queue over the rate at which tasks begin
(Little's law). Hosts are taken to be alike: twice as many halve the wait.
"""

from __future__ import annotations

import math
import time
from dataclasses import dataclass
from statistics import fmean
from typing import TYPE_CHECKING, Final

from redis.exceptions import RedisError

from clusterkit.ops.remote import session
from clusterkit.runtime._config import counters
from clusterkit.runtime._config.node_name import logical
from clusterkit.runtime.errors import ClusterUnreachableError

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.runtime._config.counters import Report

#: Samples that are taken, one for each report of the nodes: half a minute.
_SAMPLES: Final = 4
#: Share of the slots in use below which tasks wait for something else than a slot.
_IN_USE: Final = 0.5
#: A host is spare when the others would use this share of their slots at most, and tasks wait for this share
#: of `target_wait`. Both are far from where a host is added, so that none comes and goes all the time.
_ROOMY, _SOON = 0.7, 0.1


@dataclass(frozen=True)
class Sample:
    """The cluster at one time, in seconds: tasks that wait by queue, and reports by Celery's name."""

    at: float
    waiting: dict[str, int]
    reports: dict[str, Report]


@dataclass(frozen=True)
class Demand:
    """The work of one worker node of the inventory, on all of its hosts."""

    node: str
    slots: dict[str, float]
    """By host; of a node that sizes itself those that it can get."""
    busy: int
    """The most tasks that ran at once."""
    full: bool
    """Whether so many of its slots were in use that more would help."""
    waiting: int
    """Tasks that waited in its queues all the time."""
    wait: float
    """Seconds until the last of them begins; infinite while no task has ever ended."""

    def more_hosts(self, target_wait: float) -> int:
        """Return how many hosts it lacks; no more than it has, for the next look knows better."""
        if not self.full or self.wait <= target_wait:
            return 0
        hosts = len(self.slots)
        return min(math.ceil(hosts * min(self.wait / target_wait - 1, 1)), self.waiting)

    def can_spare(self, host: str, target_wait: float) -> bool:
        """Return whether its other hosts have room for all of its work."""
        others = sum(slots for name, slots in self.slots.items() if name != host)
        return others > 0 and self.busy <= _ROOMY * others and self.wait <= _SOON * target_wait


def reports(cluster: Cluster) -> dict[str, Report]:
    """Return the reports of the worker nodes that ran within the last minute, and have not stopped.

    Raises:
        ClusterUnreachableError: the result store does not answer.
    """
    try:
        found = counters.read(session.operator_app(cluster).backend.client)
    except RedisError as error:
        raise ClusterUnreachableError(
            f"the result store does not answer: {error}", next_step=cluster.make("cluster-status")
        ) from error
    return {name: report for name, report in found.items() if not report.ended}


def watch(cluster: Cluster) -> list[Demand]:
    """Look for half a minute; return the work of each worker node that a new host would run.

    Raises:
        ClusterUnreachableError: the broker or the result store does not answer.
    """
    samples = [_sample(cluster)]
    while len(samples) < _SAMPLES:
        time.sleep(counters.INTERVAL)
        samples.append(_sample(cluster))
    return [
        of(node.name, node.queues, samples)
        for node in cluster.worker_nodes
        if node.name in cluster.nodes_everywhere
    ]


def _sample(cluster: Cluster) -> Sample:
    with session.monitor(cluster) as broker:
        waiting = {name: queue.ready for name, queue in broker.queues().items()}
    return Sample(time.monotonic(), waiting, reports(cluster))


def of(node: str, queues: Iterable[str], samples: Sequence[Sample]) -> Demand:
    """Return the work of the worker node ``node``, which takes from ``queues``, by two or more samples."""
    own = [_by_host(node, sample) for sample in samples]
    busy = [sum(report.busy for report in one.values()) for one in own]
    waiting = {queue: min(sample.waiting.get(queue, 0) for sample in samples) for queue in queues}
    rates = {queue: _rate_of_queue(queue, samples[0], samples[-1]) for queue in waiting if waiting[queue]}
    return Demand(
        node=node,
        slots={host: (one.sizing or {}).get("room", one.slots) for host, one in own[-1].items()},
        busy=max(busy),
        full=fmean(busy) >= _IN_USE * sum(report.slots for report in own[-1].values()),
        waiting=sum(waiting.values()),
        wait=sum(waiting[queue] / rate if rate else math.inf for queue, rate in rates.items()),
    )


def _by_host(node: str, sample: Sample) -> dict[str, Report]:
    """Return the reports of ``node``; none of one that takes no tasks, as when it was replaced."""
    return {
        name.partition("@")[2]: report
        for name, report in sample.reports.items()
        if report.queues and logical(name).partition("@")[0] == node
    }


def _rate_of_queue(queue: str, first: Sample, last: Sample) -> float:
    """Return how many tasks a second begin at all nodes that take from ``queue``."""
    return sum(
        _rate(first.reports.get(name), report, last.at - first.at)
        for name, report in last.reports.items()
        if queue in report.queues
    )


def _rate(before: Report | None, now: Report, seconds: float) -> float:
    """Return how many tasks a second begin at a node; by their run times if they are longer than the look."""
    started = _started(now) - (_started(before) if before else 0)
    if started < 0:  # it began anew
        started = _started(now)
    ended = sum(one.succeeded for one in now.tasks.values())
    ran = sum(one.ran.sum for one in now.tasks.values())
    run_time = ran / ended if ended else math.inf
    if started > 0 and (run_time < seconds or not ended):
        return started / seconds
    return now.busy / max(run_time, seconds)


def _started(report: Report) -> int:
    return sum(one.started for one in report.tasks.values())
