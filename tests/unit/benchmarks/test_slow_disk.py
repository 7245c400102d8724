"""Tests for the slow disk of the benchmarks and the tests."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil

from tests.support.harness import WAIT_TIMEOUT, eventually
from tests.support.servers import resultstore
from tests.support.servers.slowdisk import SlowDisk


def test_a_store_answers_a_write_only_after_its_flush(tmp_path: Path) -> None:
    disk = SlowDisk(tmp_path)
    with resultstore.running(tmp_path, replicated=False, disk=disk) as store, ThreadPoolExecutor() as threads:
        (server,) = store.processes.values()
        assert disk.serves(psutil.Process(server.pid))
        assert not disk.serves(psutil.Process())
        before = disk.flushes
        with disk.stalled():
            write = threads.submit(store.admin("127.0.0.1").set, "key", "value")
            eventually(lambda: disk.held, what="the store flushes")
            assert not write.done()
        assert write.result(WAIT_TIMEOUT)
        assert disk.flushes == before + 1
