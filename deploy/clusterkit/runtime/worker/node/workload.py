"""Measures how busy a worker is, and how many tasks its host has the CPU and memory to run at once.

The module `autosize` uses these measurements to adjust the worker's concurrency. No measurement blocks.
"""

from __future__ import annotations

import math
import time
from pathlib import Path
from statistics import median_low
from typing import TYPE_CHECKING, Final, Protocol

from celery.worker.state import active_requests, reserved_requests

from clusterkit.runtime.compat.internals import snapshot
from clusterkit.runtime.contract.node_name import logical
from clusterkit.runtime.core.config.profiles import FULL, MEMORY_SHARE
from clusterkit.runtime.core.task_counters import counters
from clusterkit.runtime.util import memory
from clusterkit.runtime.util.capacity import cores_of
from clusterkit.runtime.worker.node.autosize import Load, share
from clusterkit.runtime.worker.protocols import PoolOwner, Prefetching

if TYPE_CHECKING:
    from clusterkit.runtime.worker.node.queue_depth import QueueDepths

#: The smallest fraction of a core that a task is assumed to need.
_MIN_CORE_SHARE: Final = 0.001
#: Seconds after which the remainder of a backlog rotates to the next node.
_ROTATION: Final = 5.0


class _Reporter(Protocol):
    peers: set[str]
    sizing: dict[str, float] | None


class Observed(Prefetching, PoolOwner, Protocol):
    """The attributes of a consumer that are needed to measure its load."""

    depths: QueueDepths
    reporter: _Reporter


def measure(consumer: Observed) -> Load:
    """Return the worker's load: the numbers of running, waiting and succeeded tasks, and their run times.

    To avoid blocking, this uses the last known queue lengths, and requests new ones without waiting.
    """
    paused = getattr(consumer.task_consumer, "suspended", ())  # a stock cluster has kombu's consumer
    queues = [queue.name for queue in consumer.task_consumer.queues if queue.name not in paused]
    consumer.depths.query(queues)
    succeeded, seconds = counters.ran()
    running, now = snapshot(active_requests), time.time()
    ages = [now - request.time_start for request in running if request.time_start]
    _, busy = slot_usage(consumer)
    prefetched = max(len(reserved_requests) + len(consumer.unparsed()) - busy, 0)
    own = logical(consumer.hostname)
    nodes = sorted({own, *consumer.reporter.peers})
    turn = (nodes.index(own) + int(now / _ROTATION)) % len(nodes)
    ready = sum(consumer.depths.ready.get(queue, 0) for queue in queues)
    return Load(
        at=time.monotonic(),
        busy=busy,
        waiting=prefetched + share(ready, len(nodes), turn),
        succeeded=succeeded,
        ran=seconds,
        age=max(median_low(ages), 0.0) if ages else 0.0,
    )


def slot_usage(consumer: PoolOwner) -> tuple[int, int]:
    """Return the pool's concurrency, and how many of its processes, threads or greenlets are busy."""
    semaphore = consumer.controller.semaphore
    if consumer.pool.uses_semaphore and semaphore is not None:
        return semaphore.initial_value, semaphore.initial_value - semaphore.value
    return consumer.pool.limit, len(active_requests)


class Process:
    """Estimates whether this gevent or eventlet worker has the CPU time to run more greenlets."""

    def __init__(self) -> None:
        self._previous = (time.process_time(), time.monotonic())

    def capacity(self, size: int) -> float:
        """Return the highest concurrency that this process has CPU time for.

        If the process has used a full core since the last call, more greenlets would not help, so return the
        current concurrency, ``size``. Otherwise return infinity.
        """
        before, self._previous = self._previous, (time.process_time(), time.monotonic())
        busy, seconds = (now - then for now, then in zip(self._previous, before, strict=True))
        return size if busy >= FULL * seconds else math.inf


class Host:
    """Estimates how many prefork processes the host's CPU cores and memory can support."""

    def __init__(self) -> None:
        #: Process id -> its `_cpu_demand` at the previous call.
        self._demand: dict[int, float] = {}
        self._previous = (time.monotonic(), 0)
        #: Fraction of a core that a running task needs. Assumed to be 1 until measured.
        self._share = 1.0

    def capacity(self, size: int, pids: list[int], busy: int) -> float:
        """Return the most pool processes that the host's CPU cores and memory can support.

        ``size`` is the current number of pool processes, and ``busy`` is how many of them are running a task.
        """
        cores = cores_of(Path("/"))
        self._update_share({pid: _cpu_demand(pid) for pid in pids}, busy)
        largest = max(map(memory.resident, pids), default=0)
        more = memory.available() * MEMORY_SHARE // largest if largest else math.inf
        return min(size + more, cores / self._share)

    def _update_share(self, demand: dict[int, float], busy: int) -> None:
        before, (then, busy_then) = self._demand, self._previous
        self._demand, self._previous = demand, (time.monotonic(), busy)
        task_seconds = (self._previous[0] - then) * (busy + busy_then) / 2
        if task_seconds:
            seconds = sum(demand[pid] - before[pid] for pid in demand.keys() & before.keys())
            # Averaged with the previous value, because a task may have started mid-interval.
            self._share = min(max((self._share + seconds / task_seconds) / 2, _MIN_CORE_SHARE), 1.0)


def _cpu_demand(pid: int) -> float:
    """Return the seconds that a process has run or waited for a core (kernel sched-stats); 0 if it exited."""
    try:
        running, waiting, _ = Path(f"/proc/{pid}/schedstat").read_text(encoding="ascii").split()
    except OSError:
        return 0.0
    return (int(running) + int(waiting)) / 1e9
