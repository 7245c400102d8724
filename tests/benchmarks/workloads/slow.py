"""Slot utilisation with thousands of concurrent tasks that sleep for 1 s."""

from __future__ import annotations

from dataclasses import replace

from benchwork import work

from tests.benchmarks import systems
from tests.benchmarks.systems import WAITING
from tests.benchmarks.workload import Workload
from tests.benchmarks.workloads import drain

#: Chosen so that the 10 % warm-up fills the slots of two processes once.
_COUNT = 20 * WAITING["slow"]
#: Fills its queue with pipelined publishes, to save time.
_TASKIQ = replace(systems.TASKIQ, way="together")

WORKLOAD = Workload(
    name="slow",
    title="Tasks that wait a second",
    unit="tasks/s",
    contenders=tuple(
        drain.contender(system, "slow", _COUNT)
        for system in (systems.KIT, systems.CELERY_NO_HEARTBEAT, systems.DRAMATIQ, _TASKIQ)
    ),
    notes=(
        (
            f"One worker process per core with {WAITING['slow']:,} slots each, so the limit is"
            f" {WAITING['slow'] / work.SLOW:,.0f} tasks/s per process. `kit` sets only the pool (gevent) and"
            " the concurrency. The other systems are configured as for the 10 ms tasks."
        ),
        *drain.COUNTED,
    ),
)
