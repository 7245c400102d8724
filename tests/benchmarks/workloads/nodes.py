"""Cost of a no-op task as more worker nodes share its queue."""

from __future__ import annotations

import functools
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

import psutil

from tests.benchmarks.scene import Scene
from tests.benchmarks.systems import KIT_DEFAULT, Kind
from tests.benchmarks.workload import Workload
from tests.benchmarks.workloads import drain


@contextmanager
def _nodes(count: int, scene: Scene, kind: Kind) -> Iterator[list[psutil.Process]]:
    with scene.copies(KIT_DEFAULT.queue, count) as started:
        scene.consumed_by(KIT_DEFAULT.place(kind), count)  # exclude start-up from the measurement
        yield started


WORKLOAD = Workload(
    name="nodes",
    title="No-op tasks, by the number of worker nodes",
    unit="tasks/s",
    contenders=tuple(
        drain.contender(
            replace(KIT_DEFAULT, name=f"kit, {count}", workers=functools.partial(_nodes, count)),
            "noop",
            20_000,
        )
        for count in (1, 2, 4, 8)
    ),
    notes=(
        "Each node has default settings and one process. All share the same cores, so compare CPU times.",
        "These nodes log directly to a file; in the other tables, supervisord copies each line.",
        *drain.COUNTED,
    ),
)
