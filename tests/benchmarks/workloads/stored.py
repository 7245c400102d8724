"""Drain of no-ops whose results are stored."""

from __future__ import annotations

from tests.benchmarks import systems
from tests.benchmarks.workload import Workload
from tests.benchmarks.workloads import drain

WORKLOAD = Workload(
    name="results",
    title="Drain of no-op tasks with results",
    unit="tasks/s",
    contenders=tuple(drain.contender(system, "stored", 10_000) for system in (systems.KIT, systems.CELERY)),
    notes=(
        "Like the no-op benchmark, but both systems write each result to the same result store.",
        "`kit` uses default settings. Broker CPU includes the result store.",
    ),
)
