"""Fixtures for the tests of the worker."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import gevent
import pytest
from celery.worker import state
from kombu.transport import memory, virtual

from clusterkit.runtime.core.config.profiles import FIXED_VARIABLE, PROFILE_VARIABLE, WAIT_VARIABLE
from tests.support.fakes.steppedworker import Start, Worker


@pytest.fixture
def start_worker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    """Start a worker with a pool: prefork, threads, gevent, solo, or unbatched (prefork without batches)."""
    monkeypatch.setenv(FIXED_VARIABLE, "1")
    monkeypatch.setenv(WAIT_VARIABLE, "3600")
    # The in-memory broker is shared by the process, and other tests declare the exchange with another type.
    monkeypatch.setattr(memory.Transport, "global_state", virtual.BrokerState())
    with ExitStack() as stack:
        stack.callback(state.reset_state)

        def start(pool: str = "prefork", concurrency: int = 1) -> Worker:
            if pool == "unbatched":
                monkeypatch.setenv(PROFILE_VARIABLE, "long-tasks")
            elif pool == "gevent":
                monkeypatch.setattr("time.sleep", gevent.sleep)  # as in a gevent worker
            worker = Worker(tmp_path, pool.replace("unbatched", "prefork"), concurrency)
            stack.enter_context(worker.activated())
            stack.callback(worker.release)  # a pool of threads or greenlets waits for its tasks
            return worker

        yield start
