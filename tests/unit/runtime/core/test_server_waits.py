"""The records from which a worker decides to requeue a task at its hard time limit."""

from __future__ import annotations

import contextvars
import itertools
import time
from zlib import crc32

import pytest

from clusterkit.runtime.core import server_waits


@pytest.mark.parametrize(("threshold", "expected"), [(0, True), (3600, False)])
def test_a_run_has_waited_only_after_a_slow_request(
    monkeypatch: pytest.MonkeyPatch, threshold: int, expected: bool
) -> None:
    monkeypatch.setattr(server_waits, "_WAIT", threshold)

    def run() -> tuple[bool, bool]:
        server_waits.running.set("slow")
        with server_waits.request():
            pass
        waited = server_waits.has_waited()
        server_waits.running.set("next")
        return waited, server_waits.has_waited()

    assert contextvars.copy_context().run(run) == (expected, False)


def test_an_excuse_covers_neither_a_later_run_nor_a_task_that_shares_the_record() -> None:
    started, records = time.time(), server_waits._RECORDS
    record = crc32(b"excused") % records
    other = next(name for name in map(str, itertools.count()) if crc32(name.encode()) % records == record)
    server_waits.excuse("excused")
    assert server_waits.is_excused("excused", started)
    assert not server_waits.is_excused("excused", time.time() + 1)
    assert not server_waits.is_excused(other, started)
