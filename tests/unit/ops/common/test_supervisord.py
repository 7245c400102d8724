"""Tests for the pauses between supervisord's reads. `tests/unit/ansible` runs the whole program."""

from __future__ import annotations

import os
from types import SimpleNamespace

import pytest

from clusterkit.ops.common import supervisord


def test_pauses_after_output_unless_a_pipe_was_nearly_full(monkeypatch: pytest.MonkeyPatch) -> None:
    pauses: list[float] = []
    clock = SimpleNamespace(sleep=pauses.append, monotonic=lambda: 100.0)
    monkeypatch.setattr(supervisord, "time", clock)
    options = supervisord.PacedOptions()

    def pauses_after(output: bytes) -> bool:
        pauses.clear()
        if output:
            reader, writer = os.pipe()
            os.write(writer, output)
            assert options.readfd(reader) == output
            os.close(reader)
            os.close(writer)
        options.poller.poll(0)
        return bool(pauses)

    assert pauses_after(b"a line\n")
    assert not pauses_after(b"")
    assert not pauses_after(bytes(50_000))
    assert not pauses_after(b"a line\n")
    clock.monotonic = lambda: 102.0
    assert pauses_after(b"a line\n")
