"""The rate at which one client collects results that are already stored."""

from __future__ import annotations

import functools
import uuid

from tests.benchmarks.samples import Sample
from tests.benchmarks.scene import Scene
from tests.benchmarks.workload import MICRO, Contender, Workload

_COUNT, _QUICK = 20_000, 200


@functools.cache
def _finished_job(scene: Scene, count: int) -> str:
    name = f"collect-{uuid.uuid4().hex}"
    scene.marks(count)  # the task records its runs there
    with scene.nodes("steady"):
        scene.measure("benchwork.collect", "as_completed", name, str(count))
    return name


def _measure(way: str, scene: Scene, quick: bool) -> Sample:
    count = _QUICK if quick else _COUNT
    found = scene.measure("benchwork.collect", way, _finished_job(scene, count), str(count))
    if not found.answer["right"]:
        scene.lost(f"{way} returned wrong results")
    return Sample(
        count / found.answer["seconds"],
        found.answer["cpu"] / count * MICRO,
        found.used["broker"] / count * MICRO,
    )


WORKLOAD = Workload(
    name="collect",
    title="Collect 20,000 finished results",
    unit="results/s",
    contenders=(
        Contender("kit, as_completed", "reads in batches", functools.partial(_measure, "as_completed")),
        Contender("ResultSet.join_native", "subscribes to each", functools.partial(_measure, "join_native")),
    ),
    notes=(
        "Both read the same results, which are verified. CPU is the client's; broker CPU is the store's.",
    ),
)
