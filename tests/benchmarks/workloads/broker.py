"""What a message costs the broker, and what of that comes from how the kit uses it."""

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
    title="The broker's processor time for a message",
    unit="us",
    contenders=tuple(
        Contender(name, lacks, functools.partial(_measure, systems.raw(name, way)))
        for name, way, lacks in (
            ("kit's way", "topic policy", "quorum queue, dead letters at least once, limits, delayed tasks"),
            ("no topic exchange", "policy", "no delayed tasks; who may publish may do so to every queue"),
            ("no policy", "topic", "no dead letters, no limit of length"),
            ("each acknowledged alone", "topic policy each", "the same as the kit's"),
            ("classic queue", "topic classic", "on one broker only; no dead letters, no limits"),
        )
    ),
    notes=(
        (
            f"py-amqp alone publishes {_COUNT:,} messages with confirms, 1,000 under way; then one consumer"
            " per core takes them, and acknowledges 16 at a time. Each row differs from the first in what its"
            " name says. Less is better."
        ),
    ),
)
