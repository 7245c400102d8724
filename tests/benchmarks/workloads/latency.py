"""Latency from a task's scheduled publish time to its start, at three loads."""

from __future__ import annotations

import functools

import psutil
from benchwork import work
from benchwork.marks import Marks

from tests.benchmarks.samples import Sample, percentile
from tests.benchmarks.scene import Scene
from tests.benchmarks.systems import Kind, System
from tests.benchmarks.workload import MICRO, Contender, Workload
from tests.benchmarks.workloads import drain

#: Fractions of the workers' capacity.
_LOADS = (0.3, 0.6, 0.9)
_SHARES = {"p50": 0.5, "p95": 0.95, "p99": 0.99}
#: Seconds to run each load.
_SECONDS = 4.0
#: Number of warm-up tasks.
WARM = 20
_MILLI = 1_000


def warm(system: System, kind: Kind, scene: Scene, marks: Marks) -> None:
    """Run the warm-up tasks."""
    scene.measure("benchwork.produce", system.module, kind, str(WARM), environment=system.environment)
    scene.all_ran(marks, WARM)


def waits(  # noqa: PLR0913, PLR0917 - what varies between workloads
    system: System,
    kind: Kind,
    scene: Scene,
    workers: list[psutil.Process],
    marks: Marks,
    numbers: range,
    rate: float,
) -> tuple[list[float], dict[str, float]]:
    """Submit ``rate`` tasks per second; return their waits in ms, and worker and broker CPU seconds."""
    found = scene.measure(
        *("benchwork.produce", system.module, kind, str(len(numbers)), "--first", str(numbers.start)),
        *("--rate", str(rate), "--seed", str(numbers.start)),
        workers=workers,
        environment=system.environment,
    )
    scene.all_ran(marks, numbers.stop)
    times = zip(marks.when()[numbers.start : numbers.stop], found.answer["submitted"], strict=True)
    return [(start - due) * _MILLI for start, due in times], found.used


def measure(system: System, scene: Scene, quick: bool) -> Sample:
    """Measure the percentiles of the wait, in ms, at each load."""
    capacity = scene.cores / work.NAP
    counts = [20 if quick else round(load * capacity * _SECONDS) for load in _LOADS]
    place = system.place("paced")
    scene.purge(place)
    marks = scene.marks(WARM + sum(counts))
    metrics: dict[str, float] = {}
    used = {"workers": 0.0, "broker": 0.0}
    with system.workers(scene, "paced") as workers:
        warm(system, "paced", scene, marks)
        first = WARM
        for load, count in zip(_LOADS, counts, strict=True):
            waited, more = waits(
                system, "paced", scene, workers, marks, range(first, first + count), load * capacity
            )
            for name, share in _SHARES.items():
                metrics[f"{load:.0%} {name}"] = percentile(waited, share)
            used = {name: used[name] + more[name] for name in used}
            first += count
    scene.holds(place, 0)
    total = sum(counts)
    return Sample(
        metrics["90% p95"], used["workers"] / total * MICRO, used["broker"] / total * MICRO, metrics
    )


WORKLOAD = Workload(
    name="latency",
    title="Latency from submit to start",
    unit="ms (p95 at 90 %)",
    contenders=tuple(
        Contender(system.name, system.runs, functools.partial(measure, system)) for system in drain.CONTENDERS
    ),
    notes=(
        (
            "Tasks sleep for 10 ms and run one at a time in one process per core, so 100 % load is 100"
            " tasks/s per process. They are published individually at random (Poisson) times, the same for"
            " every system."
        ),
        "Latency counts from the scheduled publish time, so it includes any lag in the publisher.",
        "Lower is better. Worker CPU includes the idle time between tasks.",
    ),
)
