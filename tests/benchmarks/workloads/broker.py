"""Broker CPU time per message, and the share of each RabbitMQ feature that clusterkit uses."""

from __future__ import annotations

import functools

from tests.benchmarks import systems
from tests.benchmarks.processes import Watch
from tests.benchmarks.samples import Sample
from tests.benchmarks.scene import Scene
from tests.benchmarks.systems import System
from tests.benchmarks.workload import MICRO, Contender, Workload

_COUNT, _QUICK = 15_000, 200


def _measure(system: System, scene: Scene, quick: bool) -> Sample:
    count = _QUICK if quick else _COUNT
    place = system.place("noop")
    scene.purge(place)
    marks = scene.marks(count)
    sent = scene.measure(
        "benchwork.produce", system.module, "noop", str(count), environment=system.environment
    )
    watch = Watch({"broker": scene.broker})
    with system.workers(scene, "noop"):
        scene.all_ran(marks, count)
    scene.holds(place, 0)
    taken = sent.used["broker"] / sent.answer["count"] * MICRO
    given = watch.used()["broker"] / count * MICRO
    return Sample(taken + given, 0.0, taken + given, {"publish": taken, "deliver and acknowledge": given})


WORKLOAD = Workload(
    name="broker",
    title="Broker CPU time per message",
    unit="total broker CPU µs",
    contenders=tuple(
        Contender(name, lacks, functools.partial(_measure, systems.raw(name, way)))
        for name, way, lacks in (
            ("kit", "topic policy", "quorum queue, at-least-once dead-lettering, limits, delayed tasks"),
            ("no topic exchange", "policy", "no delayed tasks, no per-queue publish permissions"),
            ("no policy", "topic", "no dead-lettering, no length limit"),
            ("individual acks", "topic policy each", "same as kit"),
            ("classic queue", "topic classic", "not replicated, no dead-lettering, no limits"),
        )
    ),
    notes=(
        (
            f"Plain py-amqp publishes {_COUNT:,} messages with confirms, 1,000 in flight. One consumer per"
            " core then acknowledges them 16 at a time. Each row changes one thing from the first. Lower is"
            " better."
        ),
    ),
)
