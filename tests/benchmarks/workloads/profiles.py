"""No-op throughput, and latency at three loads, for each profile."""

from __future__ import annotations

import functools

from tests.benchmarks import systems
from tests.benchmarks.samples import Sample
from tests.benchmarks.scene import Scene
from tests.benchmarks.systems import System
from tests.benchmarks.workload import Contender, Workload
from tests.benchmarks.workloads import drain, latency

#: Number of tasks in the prefilled queue.
_TASKS = 5_000


def _measure(system: System, scene: Scene, quick: bool) -> Sample:
    drained = drain.measure(system, "noop", _TASKS, (), scene, quick)
    late = latency.measure(system, scene, quick).metrics
    metrics = {f"ms at {name}": late[name] for name in ("30% p50", "60% p50", "90% p50", "90% p95")}
    return Sample(drained.value, drained.cpu, drained.broker, metrics)


WORKLOAD = Workload(
    name="profiles",
    title="Profiles",
    unit="tasks/s",
    contenders=tuple(
        Contender(system.name, system.runs, functools.partial(_measure, system))
        for system in systems.PROFILES
    ),
    notes=(
        "Tasks/s and CPU are for no-ops from a prefilled queue, with one worker process per core.",
        (
            "The ms columns give the latency from scheduled publish to start for 10 ms tasks that arrive at"
            " random, at 30, 60 and 90 % of capacity."
        ),
        "The `throughput` node also has `task_events: false`.",
    ),
)
