"""Throughput of workers that drain a prefilled queue."""

from __future__ import annotations

import functools
from dataclasses import replace

from benchwork.marks import Marks

from tests.benchmarks import systems
from tests.benchmarks.processes import Watch
from tests.benchmarks.samples import Sample
from tests.benchmarks.scene import Scene
from tests.benchmarks.systems import Kind, System
from tests.benchmarks.workload import MICRO, Contender, Workload

#: The first 1/WARM of the tasks are a warm-up and are not measured.
WARM = 10
#: The most tasks per publisher process, which times out after two minutes.
_AT_ONCE = 100_000


def fill(system: System, kind: Kind, count: int, scene: Scene) -> Marks:
    """Purge the system's queue, publish ``count`` tasks, and return the record of which ones have run."""
    scene.purge(system.place(kind))
    marks = scene.marks(count)
    for first in range(0, count, _AT_ONCE):
        words = map(str, (min(count - first, _AT_ONCE), "--first", first))
        scene.measure("benchwork.produce", system.module, kind, *words, environment=system.environment)
    return marks


def measure(system: System, kind: Kind, count: int, scene: Scene, quick: bool) -> Sample:
    """Fill a queue with ``count`` tasks, start the workers, and measure all but the first tenth."""
    count = count // 50 if quick else count
    marks = fill(system, kind, count, scene)
    with system.workers(scene, kind) as workers:
        scene.all_ran(marks, count // WARM)
        watch = Watch({"workers": workers, "broker": scene.broker})
        watched = max(count - marks.done(), 1)
        scene.all_ran(marks, count)
        used = watch.used()
    scene.holds(system.place(kind), 0)
    return Sample(
        marks.pace(count // WARM),
        used["workers"] / watched * MICRO,
        used["broker"] / watched * MICRO,
        {"ran twice": marks.twice()},
    )


COUNTED = ("The first 10 % of the tasks are an unmeasured warm-up. No results are stored.",)


def contender(system: System, kind: Kind, count: int) -> Contender:
    """Return ``system`` with ``count`` tasks of ``kind`` to drain."""
    return Contender(system.name, system.runs, functools.partial(measure, system, kind, count))


WORKLOAD = Workload(
    name="drain",
    title="Drain of no-op tasks",
    unit="tasks/s",
    contenders=tuple(
        contender(system, "noop", 10_000)
        for system in (
            systems.KIT_DEFAULT,
            replace(systems.KIT, name="kit, throughput"),
            *(systems.CELERY, systems.CELERY_TUNED, systems.DRAMATIQ, systems.DRAMATIQ_TUNED, systems.TASKIQ),
            systems.RAW,
        )
    ),
    notes=(
        (
            "One worker process per core. `kit` uses default settings, with task events and log lines."
            " `kit, throughput` uses that profile and `task_events: false`, so it has neither. Prefetch is"
            " 64 for raw py-amqp, 100 for taskiq, and the default for Celery and dramatiq. dramatiq has 8"
            " threads per process. Tuned Celery uses late acks and prefetches 64 messages per process;"
            " tuned dramatiq prefetches 100."
        ),
        *COUNTED,
    ),
)
