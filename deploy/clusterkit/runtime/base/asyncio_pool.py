"""Stable name of `clusterkit.runtime._worker.asyncio_pool`, for ``$CELERY_CUSTOM_WORKER_POOL``."""

from clusterkit.runtime._worker.asyncio_pool import TaskPool

__all__ = ["TaskPool"]
