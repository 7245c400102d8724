"""Workload definitions, and the loops that run them."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace

from tests.benchmarks import samples
from tests.benchmarks.samples import Pair, Sample, Table
from tests.benchmarks.scene import Scene

#: Microseconds in a second.
MICRO = 1_000_000


@dataclass(frozen=True)
class Contender:
    """One system in a workload, which is one row of its table."""

    name: str
    guarantees: str
    measure: Callable[[Scene, bool], Sample]
    """Takes the scene and whether this is a quick run."""


@dataclass(frozen=True)
class Workload:
    """The same work run on several systems. The first is the reference for the others."""

    name: str
    title: str
    unit: str
    contenders: tuple[Contender, ...]
    notes: tuple[str, ...]

    def names(self, *, quick: bool) -> list[str]:
        """Return the row names."""
        del quick
        return [contender.name for contender in self.contenders]

    def against(self, peers: Collection[str]) -> Workload:
        """Return the workload with only the reference, and the systems whose first word is in ``peers``."""
        reference, *others = self.contenders
        chosen = [other for other in others if other.name.split()[0].rstrip(",") in peers]
        return replace(self, contenders=(reference, *chosen))

    def run(self, scene: Scene, repeats: int, log: Callable[[str], None], *, quick: bool) -> Table:
        """Measure each pair ``repeats`` times, or each system once if ``quick``.

        Raises:
            MeasureError: A system could not be measured, or some of its tasks did not run.
        """
        started = time.monotonic()
        reference, *peers = self.contenders
        by_name = {contender.name: contender for contender in self.contenders}
        pairs = []
        found: dict[str, Sample] = {}
        for turn in samples.turns(reference.name, [peer.name for peer in peers], repeats):
            for name in turn.order:
                if quick and name in found:
                    continue
                log(f"{self.name}: {name}")
                found[name] = by_name[name].measure(scene, quick)
            pairs.append(Pair(turn.peer, found[reference.name], found[turn.peer]))
        return Table(
            bench=self.name,
            title=self.title,
            unit=self.unit,
            rows=samples.rows(reference.name, pairs),
            notes=self.notes,
            guarantees={contender.name: contender.guarantees for contender in self.contenders},
            seconds=time.monotonic() - started,
        )
