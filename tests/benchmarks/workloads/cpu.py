"""Throughput of CPU-bound tasks that take 10 ms."""

from __future__ import annotations

import functools
import time

from benchwork import work

from tests.benchmarks.samples import Sample
from tests.benchmarks.scene import Scene
from tests.benchmarks.systems import System
from tests.benchmarks.workload import Contender, Workload
from tests.benchmarks.workloads import drain

#: Seconds that a task computes on an idle core.
_SECONDS = 0.01
COUNT = 500


@functools.cache
def loops() -> int:
    """Return the number of loops that take 10 ms on this machine. Cached, so all systems do equal work."""
    sample = 20_000

    def once() -> float:
        started = time.perf_counter()
        work.spin(sample)
        return time.perf_counter() - started

    return round(sample * _SECONDS / min(once() for _ in range(50)))


def _measure(system: System, scene: Scene, quick: bool) -> Sample:
    return drain.measure(system, "compute", COUNT, (loops(),), scene, quick)


WORKLOAD = Workload(
    name="cpu",
    title="Tasks that compute for 10 ms",
    unit="tasks/s",
    contenders=tuple(
        Contender(system.name, system.runs, functools.partial(_measure, system))
        for system in drain.CONTENDERS
    ),
    notes=(
        "One worker process per core, each running one task at a time.",
        "`kit` uses default settings.",
        *drain.COUNTED,
    ),
)
