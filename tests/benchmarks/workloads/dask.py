"""`ClusterExecutor` against Dask's `distributed`: empty calls, short calls, and calls with arrays."""

from __future__ import annotations

import functools
import os

from tests.benchmarks.samples import Sample
from tests.benchmarks.scene import Scene
from tests.benchmarks.workload import Contender, Workload
from tests.benchmarks.workloads import calls, cpu
from tests.support.inputs import computepackages

_QUICK_SHARE = 20
_packages = functools.cache(computepackages.installed)


def _measure(  # noqa: PLR0913, PLR0917 - what varies between workloads
    executor: str, count: int, milliseconds: int, size: int, scene: Scene, quick: bool
) -> Sample:
    count = count // _QUICK_SHARE if quick else count
    loops = cpu.loops() * milliseconds // 10
    path = os.pathsep.join([scene.environment["PYTHONPATH"], str(_packages())])
    return calls.sample(scene, "benchwork.numeric", executor, count, loops, size, PYTHONPATH=path)


def _workload(name: str, title: str, count: int, milliseconds: int = 0, size: int = 0) -> Workload:
    kit, local, _ = calls.contenders(
        lambda executor: functools.partial(_measure, executor, count, milliseconds, size)
    )
    return Workload(
        name=name,
        title=f"Map of {count:,} {title}",
        unit="calls/s",
        contenders=(
            kit,
            Contender(
                "Dask", local.guarantees, functools.partial(_measure, "dask", count, milliseconds, size)
            ),
        ),
        notes=("Each system has one worker process per core, and gets no chunk size.", *calls.NOTES),
    )


WORKLOADS = (
    _workload("dask-empty", "empty calls", 2_000),
    _workload("dask-short", "calls that compute for 5 ms", 800, 5),
    _workload("dask-arrays", "calls that compute for 50 ms, with an array of 1 MB each way", 120, 50, 10**6),
)
