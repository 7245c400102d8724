"""Estimate how many hosts should run each kind of Celery worker, from worker statistics and queue lengths.

The expected wait of a new task is that of `clusterkit queue list`, in the node's slowest queue.
Hosts are assumed to be identical, so doubling their number halves the wait.
"""

from __future__ import annotations

import math
import time
from dataclasses import dataclass
from statistics import fmean
from typing import TYPE_CHECKING, Final

from redis.exceptions import RedisError

from clusterkit.ops.remote import session
from clusterkit.runtime._queues import overview
from clusterkit.runtime.contract import counters
from clusterkit.runtime.contract.node_name import logical
from clusterkit.runtime.errors import ClusterUnreachableError

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.runtime.contract.counters import Report

#: One sample per worker report; four span 30 seconds.
_SAMPLES: Final = 4
#: Seconds over which `overview` averages a queue's rate.
_RATE_WINDOW: Final = 60
#: Below this fraction of busy slots, tasks are waiting for something other than a free slot.
_MIN_UTILISATION: Final = 0.5
#: A host can be removed if the others would use at most 70 % of their slots and tasks wait at most 10 % of
#: `target_wait`. Both are far from the thresholds for adding a host, to prevent flapping.
_SPARE_UTILISATION, _SPARE_WAIT = 0.7, 0.1


@dataclass(frozen=True)
class Sample:
    """One measurement: ready messages per queue and statistics per worker."""

    waiting: dict[str, int]
    reports: dict[str, Report]
    rates: dict[str, float]
    """Queue -> the tasks per second that left it in the last minute."""


@dataclass(frozen=True)
class Demand:
    """The load on one `worker_nodes` entry of the inventory, summed over all hosts that run it."""

    node: str
    slots: dict[str, float]
    """Concurrency by host; for a node that resizes its pool, the concurrency it could grow to."""
    busy: int
    """Peak number of tasks running at once."""
    full: bool
    """Whether enough slots were busy that adding more would help."""
    waiting: int
    """Number of messages that were ready in the node's queues in every sample."""
    wait: float
    """Estimated seconds until the last waiting task starts; infinite if no task has finished yet."""

    def more_hosts(self, target_wait: float) -> int:
        """Return how many hosts to add so that tasks wait at most ``target_wait`` seconds.

        The result never exceeds the current number of hosts or the number of waiting tasks.
        """
        if not self.full or self.wait <= target_wait:
            return 0
        hosts = len(self.slots)
        return min(math.ceil(hosts * min(self.wait / target_wait - 1, 1)), self.waiting)

    def can_spare(self, host: str, target_wait: float) -> bool:
        """Return whether ``host`` can be removed without overloading the other worker hosts.

        The current wait in the queue must also be well below ``target_wait``, the acceptable wait in seconds.
        """
        others = sum(slots for name, slots in self.slots.items() if name != host)
        return (
            others > 0 and self.busy <= _SPARE_UTILISATION * others and self.wait <= _SPARE_WAIT * target_wait
        )


def reports(cluster: Cluster) -> dict[str, Report]:
    """Return the statistics that each running worker wrote to the result store within the last minute.

    Raises:
        ClusterUnreachableError: the result store does not answer.
    """
    try:
        found = counters.read(session.operator_app(cluster).backend.client)
    except RedisError as error:
        raise _unreachable(cluster, error) from error
    return {name: report for name, report in found.items() if not report.final}


def _unreachable(cluster: Cluster, error: RedisError) -> ClusterUnreachableError:
    return ClusterUnreachableError(
        f"the result store does not answer: {error}", next_step=cluster.command("cluster status")
    )


def watch(cluster: Cluster) -> list[Demand]:
    """Measure the workers' load for 30 s, and return one `Demand` per `worker_nodes` entry of the inventory.

    Entries that run on only some of the worker hosts are left out.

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
    broker = session.monitor(cluster)
    try:
        store = session.operator_app(cluster).backend.client
        queues = overview.read(broker.get, store, [*cluster.queues], broker.vhost)["queues"]
    except RedisError as error:
        raise _unreachable(cluster, error) from error
    # More hosts would not shorten a paused queue.
    waiting = {queue["name"]: queue["ready"] or 0 for queue in queues if not queue["paused"]}
    rates = {queue["name"]: queue["out_rate"] or 0 for queue in queues}
    return Sample(waiting, reports(cluster), rates)


def of(node: str, queues: Iterable[str], samples: Sequence[Sample]) -> Demand:
    """Compute the load on the worker ``node`` and its ``queues`` from two or more ``samples``."""
    own = [_by_host(node, sample) for sample in samples]
    busy = [sum(report.busy for report in snapshot.values()) for snapshot in own]
    waiting = {queue: min(sample.waiting.get(queue, 0) for sample in samples) for queue in queues}
    waits = (overview.wait(ready, _rate(queue, samples[-1])) for queue, ready in waiting.items())
    return Demand(
        node=node,
        slots={host: (report.sizing or {}).get("capacity", report.slots) for host, report in own[-1].items()},
        busy=max(busy),
        full=fmean(busy) >= _MIN_UTILISATION * sum(report.slots for report in own[-1].values()),
        waiting=sum(waiting.values()),
        wait=max((math.inf if wait is None else wait for wait in waits), default=0),
    )


def _by_host(node: str, sample: Sample) -> dict[str, Report]:
    """Return the statistics of ``node`` by host, leaving out workers that no longer consume any queue."""
    return {
        name.partition("@")[2]: report
        for name, report in sample.reports.items()
        if report.queues and logical(name).partition("@")[0] == node
    }


def _rate(queue: str, sample: Sample) -> float:
    """Return the tasks per second that leave ``queue``.

    Tasks that run for over a minute may all be unfinished. Their rate follows from their mean run time.
    """
    return sample.rates.get(queue) or sum(
        report.busy / max(_run_time(report), _RATE_WINDOW)
        for report in sample.reports.values()
        if queue in report.queues
    )


def _run_time(report: Report) -> float:
    succeeded = sum(task.succeeded for task in report.tasks.values())
    return sum(task.ran.sum for task in report.tasks.values()) / succeeded if succeeded else math.inf
