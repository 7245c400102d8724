"""Fairness: how long short tasks wait behind a long one while another node is idle."""

from __future__ import annotations

import functools
from dataclasses import replace

from benchwork import work

from tests.benchmarks.samples import Sample, percentile
from tests.benchmarks.scene import Scene
from tests.benchmarks.systems import KIT, System
from tests.benchmarks.workload import MICRO, Contender, Workload
from tests.benchmarks.workloads import drain, latency

#: Tasks per second, and task counts. The second long task arrives after the first has finished.
_RATE, _COUNT, _QUICK = 100, 700, 20
#: A task is held up if it waits longer than this, in ms: `max_wait` (100) plus 200 to reach another node.
_HELD_UP = 300
_FAIRER = replace(KIT, name="kit, max_wait 0.02", workers=lambda scene, _: scene.nodes("fair-1", "fair-2"))


def _measure(system: System, scene: Scene, quick: bool) -> Sample:
    count = _QUICK if quick else _COUNT
    place = system.place("mixed")
    scene.purge(place)
    marks = scene.marks(latency.WARM + count)
    with system.workers(scene, "mixed") as workers:
        latency.warm(system, "mixed", scene, marks)
        scene.consumed_by(place, 2)
        waited, used = latency.waits(
            system, "mixed", scene, workers, marks, range(latency.WARM, marks.count), _RATE
        )
    scene.holds(place, 0)
    metrics = {
        "ms p50": percentile(waited, 0.5),
        "ms p99": percentile(waited, 0.99),
        "% held up": 100 * sum(wait > _HELD_UP for wait in waited) / count,
        "ran twice": marks.twice(),
    }
    return Sample(max(waited), used["workers"] / count * MICRO, used["broker"] / count * MICRO, metrics)


WORKLOAD = Workload(
    name="mixed",
    title="Short tasks and long ones in one queue",
    unit="ms (longest wait)",
    contenders=tuple(
        Contender(system.name, system.runs, functools.partial(_measure, system))
        for system in (KIT, _FAIRER, *drain.CONTENDERS[1:])
    ),
    notes=(
        (
            f"Two nodes with one slot each. {_COUNT} tasks with the same name arrive at random, {_RATE} per"
            f" second. They take 1 ms, except for two that take {' and '.join(map(str, work.LONG.values()))}"
            " s and do not overlap, so one node is always free."
        ),
        f"Held up means a wait of over {_HELD_UP} ms. `kit` uses default settings. Lower is better.",
    ),
)
