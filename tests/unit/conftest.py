"""Fixtures for all unit tests."""

from __future__ import annotations

import gc
import subprocess
from collections.abc import Iterator

import pytest
from hypothesis.internal.conjecture import providers
from kombu import pools
from kombu.transport import memory, virtual

from tests.support.commands import forkedprocess
from tests.support.suite import processstate

# Hypothesis takes constants from the source of all imported modules, which costs each process seconds.
_WITH_CONSTANTS = ("/clusterkit/runtime/contract/", "/clusterkit/runtime/worker/")
vars(providers)["is_local_module_file"] = lambda path: any(folder in path for folder in _WITH_CONSTANTS)
gc.set_threshold(20_000)  # a tenth of the collections


# pytest sets up a scope's automatic fixtures of this file before those of the folders and files below it.
@pytest.fixture(autouse=True, scope="module")
def _restore_after_file() -> Iterator[None]:
    """Undo the changes that a file's fixtures made to process-wide state, and fork the usual programs."""
    gc.collect()
    gc.freeze()  # or each full collection would scan all that the earlier files have left
    with processstate.restored(), pytest.MonkeyPatch.context() as patch:
        patch.setattr(subprocess, "Popen", forkedprocess.Popen)
        yield


@pytest.fixture(autouse=True)
def _restore_after_test() -> Iterator[None]:
    """Undo the changes that a test made to process-wide state."""
    with processstate.restored():
        yield


@pytest.fixture(autouse=True, scope="module")
def _own_memory_broker() -> None:
    """Give each file a new in-memory broker: files declare the exchange `celery` with different types."""
    memory.Transport.global_state = virtual.BrokerState()
    memory.Channel.queues.clear()  # the messages are not part of that state
    pools.connections.clear()  # a pooled connection keeps the state that it was opened with
    pools.producers.clear()
