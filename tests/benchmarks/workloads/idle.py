"""Broker traffic and CPU time caused by idle worker nodes, by number of nodes."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

import psutil

from tests.benchmarks.processes import Watch, mebibytes
from tests.benchmarks.samples import Sample
from tests.benchmarks.scene import Place, Scene
from tests.benchmarks.workload import MICRO, Contender, Series

#: Seconds to let start-up traffic settle, and seconds to measure. RabbitMQ's statistics lag by 5 s or more,
#: so they may not change at all in under 10 s.
_SETTLE, _MEASURE = 10.0, 20.0
_QUICK_SETTLE, _QUICK_MEASURE = 1.0, 12.0
#: Timeout in seconds for starting all worker nodes.
_START_WITHIN = 240.0


@dataclass(frozen=True)
class Flags:
    """A kind of worker node: clusterkit's, or stock Celery with the given options."""

    name: str
    module: str
    """The `benchwork` module."""
    place: Place
    description: str
    options: tuple[str, ...] = ()


KIT: Final = Flags(
    "kit", "kit", Place("steady", peers=False), "no gossip, no mingle, events on; control queues replicated"
)
DEFAULT: Final = Flags("Celery", "stock", Place("celery"), "default: gossip and mingle, no task events")
PLAIN: Final = Flags(
    "Celery without gossip",
    "stock",
    Place("celery"),
    "`--without-gossip --without-mingle`",
    ("--without-gossip", "--without-mingle"),
)


@dataclass(frozen=True)
class Crowd:
    """A number of worker nodes of one kind, either real (one process each) or simulated."""

    flags: Flags
    count: int
    simulated: bool = False

    @property
    def contender(self) -> Contender:
        """The table row for these nodes."""
        name = f"{self.flags.name}, {self.count:,}{' simulated' if self.simulated else ''}"
        return Contender(name, self.flags.description, self.measure)

    @contextlib.contextmanager
    def there(self, scene: Scene) -> Iterator[list[psutil.Process]]:
        """Run the nodes and one event consumer, which stands in for Flower."""
        flags = self.flags
        if self.simulated:
            gossip = ("--gossip",) if flags is DEFAULT else ()
            with scene.fleet(flags.module, self.count, *gossip):
                yield []
            return
        worker = ("celery", "--app", "benchwork.stock", "worker", "--concurrency", "1", *flags.options)
        commands = [(*worker, "--hostname", f"steady@idle-{number}") for number in range(self.count)]
        with (
            scene.fleet(flags.module, 0),
            scene.copies("steady", self.count) if flags is KIT else scene.processes(*commands) as started,
        ):
            scene.consumed_by(self.flags.place, self.count, _START_WITHIN)
            yield started

    def measure(self, scene: Scene, quick: bool) -> Sample:
        """Measure traffic, CPU time and memory while the nodes are idle.

        Raises:
            MeasureError: A node did not start, or stopped during the measurement.
        """
        with self.there(scene) as workers:
            time.sleep(_QUICK_SETTLE if quick else _SETTLE)
            watch = Watch({"workers": workers, "broker": scene.broker})
            before, started = scene.traffic(), time.monotonic()
            time.sleep(_QUICK_MEASURE if quick else _MEASURE)
            used, after = watch.used(), scene.traffic()
            seconds = time.monotonic() - started
            memory = mebibytes(scene.broker)
            if (there := scene.consumers(self.flags.place)) != self.count:
                scene.lost(f"{there} of {self.count} worker nodes were still consuming")
        taken, delivered = ((late - early) / seconds for early, late in zip(before, after, strict=True))
        return Sample(
            taken + delivered,
            used["workers"] / seconds / self.count * MICRO,
            used["broker"] / seconds / self.count * MICRO,
            {
                "published/s": taken,
                "delivered/s": delivered,
                "broker, % of a core": used["broker"] / seconds * 100,
                "broker and store, MiB": memory,
            },
        )


#: 40 nodes are measured both real and simulated, to validate the simulation. Gossip grows with the square of
#: the node count and saturates the broker beyond 200 nodes. On two cores, the simulating process cannot
#: connect 4,300 clusterkit nodes.
CROWDS: Final = (
    *(Crowd(flags, count) for count in (1, 10, 40) for flags in (KIT, DEFAULT)),
    Crowd(PLAIN, 40),
    *(Crowd(KIT, count, simulated=True) for count in (40, 1_000, 2_000)),
    *(Crowd(DEFAULT, count, simulated=True) for count in (40, 100, 200)),
)
_QUICK: Final = (*CROWDS[:2], Crowd(KIT, 40, simulated=True), Crowd(DEFAULT, 40, simulated=True))


_NOTES: Final = (
    (
        "Each worker node has one pool process and listens on one empty queue. A separate client"
        " receives all Celery events, as Flower would."
    ),
    "`messages/s` is the sum of `published/s` and `delivered/s`.",
    (
        "In the `simulated` rows, a single process imitates all the nodes: it opens real connections,"
        " consumers and control queues and sends heartbeats, but discards the messages that it"
        " receives. That process's CPU time is not measured."
    ),
)
WORKLOAD: Final = Series(
    name="idle",
    title="Idle worker nodes",
    unit="messages/s",
    contenders=tuple(crowd.contender for crowd in CROWDS),
    least=tuple(crowd.contender for crowd in _QUICK),
    notes=_NOTES,
    logarithmic=True,
    cpu_of="per node per second",
)
