"""End-to-end throughput of no-op tasks that are consumed while they are being published."""

from __future__ import annotations

import functools

from tests.benchmarks import systems
from tests.benchmarks.processes import Watch
from tests.benchmarks.samples import Sample
from tests.benchmarks.scene import Scene
from tests.benchmarks.systems import System
from tests.benchmarks.workload import MICRO, Contender, Workload
from tests.benchmarks.workloads import drain, latency

_COUNT, _QUICK = 6_000, 200


def _measure(system: System, scene: Scene, quick: bool) -> Sample:
    count = _QUICK if quick else _COUNT
    place = system.place("noop")
    scene.purge(place)
    marks = scene.marks(latency.WARM + count)
    with system.workers(scene, "noop") as workers:
        latency.warm(system, "noop", scene, marks)
        watch = Watch({"workers": workers, "broker": scene.broker})
        words = (str(count), "--first", str(latency.WARM))
        scene.measure("benchwork.produce", system.module, "noop", *words, environment=system.environment)
        scene.all_ran(marks, marks.count)
        used = watch.used()
    scene.holds(place, 0)
    return Sample(
        marks.pace(latency.WARM + count // drain.WARM),
        used["workers"] / count * MICRO,
        used["broker"] / count * MICRO,
        {"ran twice": marks.twice()},
    )


WORKLOAD = Workload(
    name="stream",
    title="No-op tasks, published while workers run",
    unit="tasks/s",
    contenders=tuple(
        Contender(
            system.name,
            f"{system.publishes}; {system.runs}",
            functools.partial(_measure, system),
        )
        for system in (systems.KIT_DEFAULT, systems.CELERY, systems.DRAMATIQ, systems.TASKIQ_TOGETHER)
    ),
    notes=(
        (
            f"The workers start idle, and one process publishes {_COUNT:,} tasks with its system's fastest"
            " method (`submit_many` for clusterkit). Workers are configured as in the no-op benchmark. CPU"
            " is the workers'."
        ),
        *drain.COUNTED,
    ),
)
