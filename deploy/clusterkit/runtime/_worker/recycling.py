"""Enables process recycling (see `_compat.prefork`), and reports on it in ``inspect stats``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from celery import bootsteps

from clusterkit.runtime._compat import prefork

if TYPE_CHECKING:
    from clusterkit.runtime._worker.protocols import PoolOwner

#: Key in ``inspect stats``: the processes replaced since the start, by reason (`tasks`, `memory` or `died`).
STATS: Final = "clusterkit_replaced"


class RecyclingStep(bootsteps.StartStopStep):
    """Bootstep that enables process recycling on a prefork pool, before the pool starts."""

    def __init__(self, consumer: PoolOwner, **kwargs: Any) -> None:
        super().__init__(consumer, **kwargs)
        if consumer.pool.uses_semaphore:
            prefork.use_recycling(consumer.pool)

    def info(self, consumer: PoolOwner) -> dict[str, Any]:
        """Return the replacement counts, and the task limit, which billiard no longer knows."""
        pool = prefork.inner(consumer.pool)
        if not isinstance(pool, prefork.Pool):
            return {}
        limit = pool.max_tasks or "N/A"
        return {STATS: dict(pool.replaced), "pool": {**consumer.pool.info, "max-tasks-per-child": limit}}
