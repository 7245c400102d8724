"""Throughput of I/O-bound tasks that sleep for 10 ms."""

from __future__ import annotations

from dataclasses import replace

from tests.benchmarks import systems
from tests.benchmarks.systems import WAITING
from tests.benchmarks.workload import Workload
from tests.benchmarks.workloads import drain

#: With gevent, Celery 5.7 polls its event connection for up to 0.1 s per message, so it gets fewer tasks.
_FEW, _MANY = 500, 10_000
_DEFAULT = replace(systems.KIT_DEFAULT, workers=lambda scene, _: scene.nodes("naps-1", "naps-2"))

WORKLOAD = Workload(
    name="sleep",
    title="Tasks that wait 10 ms",
    unit="tasks/s",
    contenders=tuple(
        drain.contender(system, "nap", count)
        for system, count in (
            (_DEFAULT, _MANY),
            (replace(systems.KIT, name="kit, throughput"), _MANY),
            (systems.CELERY, _FEW),
            (systems.CELERY_NO_HEARTBEAT, _MANY),
            (systems.DRAMATIQ, _MANY),
            (systems.TASKIQ, _MANY),
        )
    ),
    notes=(
        (
            f"One worker process per core with {WAITING['nap']} slots each: gevent greenlets (clusterkit and"
            " Celery), threads (dramatiq) or coroutines (taskiq)."
        ),
        (
            "`kit` sets only the pool and the concurrency. `kit, throughput` uses that profile (no log"
            " lines), sends no task events, and prefetches two messages per slot, as dramatiq does."
        ),
        (
            "With gevent, Celery 5.7 is slow because it polls its broker connection for events for up to"
            f" 0.1 s after each message. To keep the run short, the `Celery` row is measured with {_FEW}"
            f" tasks, and the other rows with {_MANY:,}. `Celery, no heartbeat` avoids the polling with"
            " `--without-gossip --without-mingle --without-heartbeat`."
        ),
        *drain.COUNTED,
    ),
)
