"""Exports the asyncio pool for ``$CELERY_CUSTOM_WORKER_POOL``, under a module name that never changes."""

from clusterkit.runtime._worker.asyncio_pool import TaskPool

__all__ = ["TaskPool"]
