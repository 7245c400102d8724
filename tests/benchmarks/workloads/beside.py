"""How much long tasks slow down short ones in the same queue, apart from the slots that they occupy."""

from __future__ import annotations

from dataclasses import replace

from benchwork import work

from tests.benchmarks.samples import Sample
from tests.benchmarks.scene import Scene
from tests.benchmarks.systems import KIT
from tests.benchmarks.workload import Contender, Workload
from tests.benchmarks.workloads import drain

_COUNT, _NODES = 12_000, 2
#: Places the long tasks after the warm-up, and early enough to finish before the last short task.
_STRETCH = 12


def _alone(scene: Scene, quick: bool) -> Sample:
    return drain.measure(KIT, "mixed", _COUNT, (_COUNT,), scene, quick)


def _with_long_ones(scene: Scene, quick: bool) -> Sample:
    found = drain.measure(KIT, "mixed", _COUNT, (_STRETCH,), scene, quick)
    if quick:  # a quick run finishes before the first long task
        return found
    counted, taken = _COUNT - _COUNT // drain.WARM, sum(work.LONG.values()) / _NODES
    return replace(found, value=counted / (counted / found.value - taken))


WORKLOAD = Workload(
    name="beside",
    title="Tasks of 1 ms, with and without long ones in their queue",
    unit="tasks/s",
    contenders=(
        Contender("kit, with long ones", KIT.runs, _with_long_ones),
        Contender("kit, alone", KIT.runs, _alone),
    ),
    notes=(
        (
            f"A prefilled queue and {_NODES} nodes with default settings and one slot each. Two tasks take"
            f" {' and '.join(map(str, work.LONG.values()))} s; the time for which they occupy a slot is"
            " subtracted."
        ),
        *drain.COUNTED,
    ),
)
