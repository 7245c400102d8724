"""Replaces pool processes at their task or memory limit, and reports the counts in ``inspect stats``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from celery import bootsteps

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
