"""Replaces pool processes at their task or memory limit, and reports the counts in ``inspect stats``."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

from celery import bootsteps, signals

from clusterkit.runtime.compat.worker import prefork

if TYPE_CHECKING:
    from clusterkit.runtime.contract.replies import Stats
    from clusterkit.runtime.worker.protocols import PoolOwner


class RecyclingStep(bootsteps.StartStopStep):
    """Bootstep that makes a prefork pool replace its processes when they reach a task or memory limit."""

    def __init__(self, consumer: PoolOwner, **kwargs: Any) -> None:
        super().__init__(consumer, **kwargs)
        if consumer.pool.uses_semaphore:
            consumer.pool.Pool = prefork.Pool
            signals.worker_before_create_process.connect(_reseed_numpy)

    def info(self, consumer: PoolOwner) -> Stats:
        """Return the counts of replaced processes and ``max-tasks-per-child``, for ``inspect stats``."""
        pool = prefork.inner(consumer.pool)
        if not isinstance(pool, prefork.Pool):
            return {}
        limit = pool.max_tasks or "N/A"
        return {
            "clusterkit_replaced": dict(pool.replaced),
            "pool": {**consumer.pool.info, "max-tasks-per-child": limit},
        }


def _reseed_numpy(**_: Any) -> None:
    """Keep the next pool process from repeating the random numbers of the one that it replaces.

    Python reseeds `random` in a forked process, but NumPy does not. This runs before the fork, so that a seed
    from the app's receiver of `worker_process_init` applies.
    """
    if numpy_random := sys.modules.get("numpy.random"):
        numpy_random.seed()
