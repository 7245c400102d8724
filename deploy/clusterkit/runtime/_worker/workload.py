"""What a worker node that sizes itself knows of its work and of its host, without waiting for anybody.

It asks the broker how many tasks wait in its queues (``depths``). On how many hosts the node runs it knows
from the result store, where each writes its metrics (``reporter``).
"""

from __future__ import annotations

import math
import os
import time
from pathlib import Path
from statistics import median_low
from typing import TYPE_CHECKING, Any, Final

from celery.worker.state import active_requests, reserved_requests

from clusterkit.runtime._config.counters import counters
from clusterkit.runtime._config.node_name import logical
from clusterkit.runtime._util import memory
from clusterkit.runtime._worker.autosize import Look, share
from clusterkit.runtime._worker.request import held

if TYPE_CHECKING:
    from collections.abc import Iterable

#: Share of its slots in use from which a node of threads or greenlets is full, and share of its cores from
#: which more slots or processes would not help a node. `make cluster-tune` goes by them, too.
FULL: Final = 0.9
#: Share of the available memory that more processes may take.
MEMORY_SHARE: Final = 0.8
#: The least share of a core that a task is taken to want.
_LEAST_SHARE: Final = 0.001
#: Seconds after which what is left over of a queue's tasks is another node's.
_TURN: Final = 5.0


class Workload:
    """Looks at what a ``worker`` has to do, while it consumes."""

    def __init__(self, worker: Any) -> None:
        self._worker = worker

    def look(self) -> Look:
        """Return what there is to do, and ask the broker for the next time."""
        consumer = self._worker.consumer
        consumer.depths.ask(queue.name for queue in consumer.task_consumer.queues)
        succeeded, seconds = counters.ran()
        running, now = held(active_requests), time.time()
        ages = [now - request.time_start for request in running if request.time_start]
        _, busy = slots(consumer)
        in_advance = max(len(reserved_requests) - busy, 0)
        return Look(
            at=time.monotonic(),
            busy=busy,
            waiting=in_advance + self._share(),
            ended=succeeded,
            ran=seconds,
            age=max(median_low(ages), 0.0) if ages else 0.0,  # one that is long tells nothing of the others
        )

    def _share(self) -> int:
        own = logical(self._worker.hostname)
        nodes = sorted({own, *self._worker.consumer.reporter.peers})
        turn = (nodes.index(own) + int(time.time() / _TURN)) % len(nodes)
        # Of a queue that is consumed no more the broker's last word stays here.
        queues, ready = self._worker.consumer.task_consumer.queues, self._worker.consumer.depths.ready
        return share(sum(ready.get(queue.name, 0) for queue in queues), len(nodes), turn)


def slots(consumer: Any) -> tuple[int, int]:
    """Return how many tasks can run at once, and how many slots are taken."""
    semaphore = consumer.controller.semaphore
    if consumer.pool.uses_semaphore and semaphore is not None:
        return semaphore.initial_value, semaphore.initial_value - semaphore.value
    return consumer.pool.limit, len(active_requests)


class Process:
    """How busy this process is, in which all greenlets run."""

    def __init__(self) -> None:
        self._seen = (time.process_time(), time.monotonic())

    def most(self, size: int) -> float:
        """Return ``size`` if it has kept its core busy since the last call: more greenlets would not help."""
        before, self._seen = self._seen, (time.process_time(), time.monotonic())
        busy, seconds = (now - then for now, then in zip(self._seen, before, strict=True))
        return size if busy >= FULL * seconds else math.inf


class Host:
    """What the host has room for, as far as a pool of processes can tell."""

    def __init__(self) -> None:
        #: Process -> seconds for which it has wanted a core.
        self._wanted: dict[int, float] = {}
        self._seen = (time.monotonic(), 0)
        #: Share of a core that a task wants while it runs. All of it, until they are seen to wait.
        self._share = 1.0

    def most(self, size: int, processes: Iterable[int], busy: int) -> float:
        """Return how many processes there may be, now ``size``, while ``busy`` are at work.

        As many as keep the cores in use, whoever else uses them, and as fit into the free memory.
        """
        found = list(processes)
        cores = len(os.sched_getaffinity(0))
        self._look({process: _wanted_core(process) for process in found}, busy)
        largest = max(map(memory.resident, found), default=0)
        more = memory.available() * MEMORY_SHARE // largest if largest else math.inf
        return min(size + more, cores / self._share)

    def _look(self, wanted: dict[int, float], busy: int) -> None:
        before, (then, busy_then) = self._wanted, self._seen
        self._wanted, self._seen = wanted, (time.monotonic(), busy)
        at_work = (self._seen[0] - then) * (busy + busy_then) / 2
        if at_work:
            seconds = sum(wanted[process] - before[process] for process in wanted.keys() & before.keys())
            # Half of it is what was seen before: a task may have begun in between.
            self._share = min(max((self._share + seconds / at_work) / 2, _LEAST_SHARE), 1.0)


def _wanted_core(process: int) -> float:
    """Return for how many seconds ``process`` has had a core or waited for one; 0 when it is gone.

    Who waits for a core would else look as if it waited for something else (sched-stats in the kernel's
    documentation).
    """
    try:
        running, waiting, _ = Path(f"/proc/{process}/schedstat").read_text(encoding="ascii").split()
    except OSError:
        return 0.0
    return (int(running) + int(waiting)) / 1e9
