"""Drain of a full queue: how fast workers get through no-ops, and through tasks that wait 10 ms."""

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

#: Of so many tasks the first tenth only gets the workers going.
WARM = 10
#: Tasks of one publisher, which has two minutes.
_AT_ONCE = 100_000


def fill(system: System, kind: Kind, count: int, arguments: tuple[int, ...], scene: Scene) -> Marks:
    """Have ``count`` tasks in the system's queue and nothing else; return where they mark that they ran."""
    scene.purge(system.place(kind))
    marks = scene.marks(count)
    for first in range(0, count, _AT_ONCE):
        words = map(str, (min(count - first, _AT_ONCE), *arguments, "--first", first))
        scene.measure("benchwork.produce", system.module, kind, *words, environment=system.environment)
    return marks


def measure(  # noqa: PLR0913, PLR0917 - what varies between workloads
    system: System, kind: Kind, count: int, arguments: tuple[int, ...], scene: Scene, quick: bool
) -> Sample:
    """Fill a queue with ``count`` tasks, start the workers, and measure all but the first tenth."""
    count = count // 50 if quick else count
    marks = fill(system, kind, count, arguments, scene)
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


CONTENDERS = (systems.KIT_DEFAULT, systems.CELERY, systems.DRAMATIQ, systems.TASKIQ)
COUNTED = (
    (
        "Every task marks its number in shared memory, the same for all: all must have run, and afterwards"
        " the queue must be empty."
    ),
    "Measured from the tenth part of the tasks to the last: no system's start counts. No results are stored.",
)


def contender(system: System, kind: Kind, count: int) -> Contender:
    """Return ``system`` with ``count`` tasks of ``kind`` to drain."""
    return Contender(system.name, system.runs, functools.partial(measure, system, kind, count, ()))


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
            "Worker processes: one per core of every system. `kit` is without any setting, with events and"
            " log lines; `kit, throughput` has neither: that profile, and `task_events: false`. Prefetch of"
            " raw py-amqp is 64, of taskiq 100, of Celery and dramatiq the default. dramatiq has 8 threads a"
            " process. Tuned: Celery with late acknowledgements and 64 messages a process, dramatiq with 100."
        ),
        *COUNTED,
    ),
)
