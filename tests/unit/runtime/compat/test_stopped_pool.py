"""The drain's view of a prefork pool that a cold shutdown has already stopped."""

from __future__ import annotations

from unittest.mock import Mock

from celery.concurrency.prefork import TaskPool

from clusterkit.runtime.compat.worker import prefork


def test_a_terminated_pool_has_no_jobs_and_no_processes() -> None:
    pool = TaskPool(1)
    pool._pool = Mock()
    pool.terminate()
    assert prefork.discard_unsent_jobs(pool) == {}
    assert prefork.process_ids(pool) == []
