"""Tasks that wait a second, thousands at a time: how near a system comes to keeping every slot in use."""

from __future__ import annotations

from dataclasses import replace

from benchwork import work

from tests.benchmarks import systems
from tests.benchmarks.systems import WAITING
from tests.benchmarks.workload import Workload
from tests.benchmarks.workloads import drain

#: A tenth of them, which does not count, fills the slots of two processes once.
_COUNT = 20 * WAITING["slow"]
#: Its queue is filled the fast way.
_TASKIQ = replace(systems.TASKIQ, way="together")

WORKLOAD = Workload(
    name="slow",
    title="Tasks that wait a second",
    unit="tasks/s",
    contenders=tuple(
        drain.contender(system, "slow", _COUNT)
        for system in (systems.KIT, systems.CELERY_SILENT, systems.DRAMATIQ, _TASKIQ)
    ),
    notes=(
        (
            f"One worker process per core, {WAITING['slow']:,} tasks at a time in each, so a process can do"
            f" {WAITING['slow'] / work.SLOW:,.0f} a second at most. The kit is without any setting but pool"
            " (gevent) and size; the others are as for tasks of 10 ms."
        ),
        *drain.COUNTED,
    ),
)
