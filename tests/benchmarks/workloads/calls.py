"""Executor throughput for a map of 100,000 tiny calls, sent in chunks."""

from __future__ import annotations

import functools
from collections.abc import Callable

from tests.benchmarks.samples import Sample
from tests.benchmarks.scene import Scene
from tests.benchmarks.workload import MICRO, Contender, Workload

_IN_MEMORY = "in memory, lost if the caller dies"
_ON_DISK = "confirmed, quorum queues, late ack, results stored"
_COUNT, _CHUNK = 100_000, 1_000
#: Without a chunk size, the standard library sends each call separately, so it gets fewer calls.
_FEW, _AS_WRITTEN = 20_000, 0
_QUICK_SHARE = 50


def measure(  # noqa: PLR0913, PLR0917 - what varies between workloads
    executor: str, count: int, chunk: int, loops: int, scene: Scene, quick: bool
) -> Sample:
    """Map ``count`` calls over an executor that has a process per core."""
    count = count // _QUICK_SHARE if quick else count
    return sample(scene, "benchwork.mapping", executor, count, chunk, loops)


def sample(scene: Scene, module: str, executor: str, count: int, *options: int, **variables: str) -> Sample:
    """Measure ``module``, which makes ``count`` calls on ``executor``, with more environment variables."""
    command = map(str, (module, executor, scene.cores, count, *options))
    with scene.nodes(*(["default"] if executor == "cluster" else [])) as workers:
        found = scene.measure(*command, workers=workers, itself="itself", environment=variables)
    if not found.answer["right"]:
        scene.lost(f"{executor} returned wrong results")
    return Sample(
        count / found.answer["seconds"],
        (found.used["itself"] + found.used["workers"]) / count * MICRO,
        found.used["broker"] / count * MICRO,
    )


def contenders(
    measured: Callable[[str], Callable[[Scene, bool], Sample]],
) -> tuple[Contender, ...]:
    """Return a contender per executor. ``measured`` maps an executor's name to its measuring function."""
    return (
        Contender(
            "kit, ClusterExecutor",
            _ON_DISK,
            measured("cluster"),
        ),
        Contender("ProcessPoolExecutor", _IN_MEMORY, measured("multiprocessing")),
        Contender("Parallel Python (ppft)", _IN_MEMORY, measured("ppft")),
    )


def as_written() -> tuple[Contender, ...]:
    """Return the contenders that call ``map`` without a chunk size."""
    return (
        Contender(
            "kit, no chunksize", _ON_DISK, functools.partial(measure, "cluster", _COUNT, _AS_WRITTEN, 0)
        ),
        Contender(
            "ProcessPoolExecutor, no chunksize",
            _IN_MEMORY,
            functools.partial(measure, "multiprocessing", _FEW, _AS_WRITTEN, 0),
        ),
    )


NOTES = (
    "Results are verified. CPU covers the caller and all workers.",
    "Broker CPU includes the result store.",
)

WORKLOAD = Workload(
    name="map",
    title="Map of 100,000 tiny calls",
    unit="calls/s",
    contenders=(
        *contenders(lambda name: functools.partial(measure, name, _COUNT, _CHUNK, 0)),
        *as_written(),
    ),
    notes=(
        (
            f"Each system has one worker process per core. Calls are submitted in chunks of {_CHUNK:,}"
            " (`chunksize`), except in the `no chunksize` rows."
        ),
        (
            "Without a chunksize, `ProcessPoolExecutor` sends each call separately and is slow, so that"
            f" row is measured with {_FEW:,} calls instead of {_COUNT:,}."
        ),
        *NOTES,
    ),
)
