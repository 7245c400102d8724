"""CPU profile of a worker node, by processing step."""

from __future__ import annotations

import functools
import tempfile
from pathlib import Path

from benchwork import sampler, work

from tests.benchmarks.processes import Watch
from tests.benchmarks.samples import Sample
from tests.benchmarks.scene import Scene
from tests.benchmarks.systems import KIT_DEFAULT, Kind
from tests.benchmarks.workload import MICRO, Contender, Series
from tests.benchmarks.workloads import drain, latency

#: Fraction of the workers' capacity at which paced tasks arrive.
_LOAD = 0.6


def _measure(node: str, kind: Kind, count: int, scene: Scene, quick: bool) -> Sample:
    count = count // 10 if quick else count
    if kind == "paced":
        scene.purge(KIT_DEFAULT.place(kind))
        marks = scene.marks(count)
    else:
        marks = drain.fill(KIT_DEFAULT, kind, count, (), scene)
    with (
        tempfile.TemporaryDirectory() as folder,
        scene.variant(node, {sampler.DIRECTORY: folder}) as workers,
    ):
        samples, main = Path(folder), workers[0].pid
        if kind == "paced":
            latency.warm(KIT_DEFAULT, kind, scene, marks)
        else:
            scene.all_ran(marks, count // drain.WARM)
        before, main_before = sampler.read(samples), sampler.read(samples, main)
        watch, watched = Watch({"broker": scene.broker}), max(count - marks.done(), 1)
        if kind == "paced":
            rate = _LOAD * scene.cores / work.NAP
            latency.waits(KIT_DEFAULT, kind, scene, workers, marks, range(latency.WARM, count), rate)
        scene.all_ran(marks, count)
        spent, in_main = sampler.read(samples) - before, sampler.read(samples, main) - main_before
        broker = watch.used()["broker"]
    scene.holds(KIT_DEFAULT.place(kind), 0)
    each = MICRO / watched
    metrics = {"main process": in_main.total(), **{step: spent[step] for step in sampler.STEPS}}
    return Sample(
        spent.total() * each, 0.0, broker * each, {name: round(s * each) for name, s in metrics.items()}
    )


_WORK: tuple[tuple[str, str, Kind, int], ...] = (
    ("no-ops", "steady", "noop", 30_000),
    ("no-ops with results", "steady", "stored", 20_000),
    ("waits of 10 ms, gevent", "naps-1", "nap", 20_000),
    (f"waits of 10 ms at {_LOAD:.0%} load", "steady", "paced", 1_800),
)
_CONTENDERS = tuple(
    Contender(f"kit, {name}", KIT_DEFAULT.runs, functools.partial(_measure, node, kind, count))
    for name, node, kind, count in _WORK
)
WORKLOAD = Series(
    name="steps",
    title="CPU time per task, by step",
    unit="total worker CPU µs",
    contenders=_CONTENDERS,
    least=_CONTENDERS,
    notes=(
        (
            "All values are CPU microseconds per task. One worker node with default settings runs under a"
            " sampling profiler, which slows it down. `main process` is the part of the total that is not"
            " spent in child processes."
        ),
        (
            "The steps are `read` (parsing AMQP frames and headers), `check` (validating the message and"
            " decoding its arguments), `request` (Celery's bookkeeping in the main process), `pool`"
            " (passing the task to a process or greenlet and getting the reply), `tracer` (Celery's wrapper"
            " around the task), `task` (the task's own code), `result` (storing the result), `events`"
            " (sending task events), `log` (logging), `acks` (acknowledging the message) and `loop`"
            " (polling, timers and everything else)."
        ),
    ),
)
