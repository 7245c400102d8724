"""Throughput and memory use with a backlog of up to a million tasks."""

from __future__ import annotations

import functools

from tests.benchmarks.processes import Watch, mebibytes
from tests.benchmarks.samples import Sample
from tests.benchmarks.scene import Scene
from tests.benchmarks.systems import KIT_DEFAULT
from tests.benchmarks.workload import MICRO, Contender, Series
from tests.benchmarks.workloads import drain


def _measure(count: int, scene: Scene, quick: bool) -> Sample:
    del quick  # a quick run uses only the smallest backlog
    marks = drain.fill(KIT_DEFAULT, "noop", count, (), scene)
    tenth = count // 10
    broker, node = mebibytes(scene.broker), 0.0
    with KIT_DEFAULT.workers(scene, "noop") as workers:
        scene.all_ran(marks, tenth)
        watch = Watch({"workers": workers, "broker": scene.broker})
        watched = max(count - marks.done(), 1)
        for done in range(2 * tenth, count + 1, tenth):
            scene.all_ran(marks, done)
            broker, node = max(broker, mebibytes(scene.broker)), max(node, mebibytes(workers))
        used = watch.used()
    scene.holds(KIT_DEFAULT.place("noop"), 0)
    return Sample(
        marks.pace(tenth),
        used["workers"] / watched * MICRO,
        used["broker"] / watched * MICRO,
        {
            "head, tasks/s": marks.pace(tenth, 2 * tenth),
            "tail, tasks/s": marks.pace(count - tenth),
            "broker and store, MiB": broker,
            "worker node, MiB": node,
            "ran twice": marks.twice(),
        },
    )


_SIZES = tuple(
    Contender(f"kit, {count:,}", KIT_DEFAULT.runs, functools.partial(_measure, count))
    for count in (10_000, 100_000, 1_000_000)
)
WORKLOAD = Series(
    name="backlog",
    title="No-op tasks, by backlog size",
    unit="tasks/s",
    contenders=_SIZES,
    least=_SIZES[:1],
    notes=(
        "One worker node with default settings and one process per core.",
        (
            "`head` is the rate while the queue is nearly full, over the 10 % of the tasks that follow the"
            " warm-up. `tail` is the rate over the last 10 %. Memory use is read after every 10 % of the"
            " tasks, and the MiB columns show the highest reading."
        ),
        *drain.COUNTED,
    ),
)
