"""Tests for when supervisord pauses between polls of its pipes."""

from __future__ import annotations

import time
from types import SimpleNamespace

import pytest

from clusterkit.ops.remote.supervisord import pace


@pytest.mark.parametrize(
    ("reads", "pauses"),
    [([], 0), ([0], 0), ([150], 1), ([150, 150], 1), ([150, 65_536], 0)],
    ids=["a call", "a pipe's end", "a line", "two logs", "a full pipe"],
)
def test_pauses_once_and_only_after_a_small_read(
    reads: list[int], pauses: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    paused: list[float] = []
    monkeypatch.setattr(time, "sleep", paused.append)
    options = SimpleNamespace(poller=SimpleNamespace(poll=lambda timeout: timeout), readfd=bytes)
    pace(SimpleNamespace(options=options))
    assert [len(options.readfd(size)) for size in reads] == reads
    assert [options.poller.poll(1), options.poller.poll(2)] == [1, 2]
    assert len(paused) == pauses
