"""`ClusterExecutor` against Dask's `distributed`: empty calls, short calls, and calls with arrays."""

from __future__ import annotations

import functools
import os
import time

from benchwork import work

from tests.benchmarks.samples import Sample
from tests.benchmarks.scene import Scene
from tests.benchmarks.workload import MICRO, Contender, Workload
from tests.support.inputs import extrapackages

_QUICK_SHARE = 20
#: The name of an executor in `benchwork.numeric` -> its row, and its guarantees.
_EXECUTORS = {
    "cluster": ("kit, ClusterExecutor", "confirmed, quorum queues, late ack, results stored"),
    "dask": ("Dask", "in memory, lost if the caller dies"),
}


@functools.cache
def _loops_per_millisecond() -> int:
    """Measure this machine once, so that all systems do equal work."""
    loops = 20_000

    def once() -> float:
        started = time.perf_counter()
        work.spin(loops)
        return time.perf_counter() - started

    return round(loops / 1_000 / min(once() for _ in range(50)))


def _measure(  # noqa: PLR0913, PLR0917 - what varies between workloads
    executor: str, count: int, milliseconds: int, sizes: tuple[int, int], scene: Scene, quick: bool
) -> Sample:
    count = count // _QUICK_SHARE if quick else count
    arguments = map(str, (executor, scene.cores, count, _loops_per_millisecond() * milliseconds, *sizes))
    packages = str(extrapackages.installed("compute"))
    variables = {"PYTHONPATH": os.pathsep.join([scene.environment["PYTHONPATH"], packages])}
    with scene.nodes(*(["default"] if executor == "cluster" else [])) as workers:
        found = scene.measure(
            "benchwork.numeric", *arguments, workers=workers, itself="itself", environment=variables
        )
    if not found.answer["right"]:
        scene.lost(f"{executor} returned wrong results")
    return Sample(
        count / found.answer["seconds"],
        (found.used["itself"] + found.used["workers"]) / count * MICRO,
        found.used["broker"] / count * MICRO,
    )


def _workload(
    name: str, title: str, count: int, milliseconds: int = 0, sizes: tuple[int, int] = (0, 0)
) -> Workload:
    return Workload(
        name=name,
        title=f"Map of {count:,} {title}",
        unit="calls/s",
        contenders=tuple(
            Contender(*row, functools.partial(_measure, executor, count, milliseconds, sizes))
            for executor, row in _EXECUTORS.items()
        ),
        notes=(
            "Each system has one worker process per core, and gets no chunk size.",
            "Results are verified. CPU covers the caller and all workers.",
            "Broker CPU includes the result store.",
        ),
    )


WORKLOADS = (
    _workload("dask-empty", "empty calls", 2_000),
    _workload("dask-short", "calls that compute for 5 ms", 800, 5),
    _workload(
        "dask-arrays", "calls that compute for 50 ms, with an array of 1 MB each way", 120, 50, (10**6, 0)
    ),
    _workload("dask-shared", "calls of 5 ms that share 100 MB, which Dask scatters", 200, 5, (0, 10**8)),
)
