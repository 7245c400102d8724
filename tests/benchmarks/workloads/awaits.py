"""Throughput of `async def` tasks that sleep for 10 ms."""

from __future__ import annotations

from dataclasses import replace

from tests.benchmarks import systems
from tests.benchmarks.systems import WAITING
from tests.benchmarks.workload import Workload
from tests.benchmarks.workloads import drain

_ASYNCIO = replace(
    systems.KIT_DEFAULT,
    name="kit, asyncio",
    workers=lambda scene, _: scene.nodes("awaits-1", "awaits-2"),
    way="async",
    queue="awaits",
)
#: Its queue is filled with many publishes in flight, which only shortens the set-up.
_TASKIQ = replace(systems.TASKIQ_TOGETHER, name="taskiq")

WORKLOAD = Workload(
    name="async",
    title="Async tasks that wait 10 ms",
    unit="tasks/s",
    contenders=tuple(drain.contender(system, "nap", 10_000) for system in (_ASYNCIO, _TASKIQ)),
    notes=(
        (
            f"One worker process per core with {WAITING['nap']} coroutines each. `kit, asyncio` sets only the"
            " pool and the concurrency, so it sends task events and logs two lines per task."
        ),
        *drain.COUNTED,
    ),
)
