"""Tests for the pauses between supervisord's reads. `tests/unit/ansible` runs the whole program."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from types import SimpleNamespace

import pytest

from clusterkit.ops.common import supervisord


@pytest.fixture
def pipe() -> Iterator[tuple[int, int]]:
    ends = os.pipe2(os.O_NONBLOCK)
    yield ends
    for end in ends:
        os.close(end)


def test_pauses_after_output_unless_a_pipe_was_half_full(
    monkeypatch: pytest.MonkeyPatch, pipe: tuple[int, int]
) -> None:
    pauses: list[float] = []
    monkeypatch.setattr(supervisord, "time", SimpleNamespace(sleep=pauses.append))
    options = supervisord.PacedOptions()
    reader, writer = pipe

    def pauses_after(output: bytes) -> bool:
        pauses.clear()
        if output:
            os.write(writer, output)
            assert options.readfd(reader) == output
        options.poller.poll(0)
        return bool(pauses)

    assert pauses_after(b"a line\n")
    assert not pauses_after(b"")
    assert not pauses_after(bytes(fcntl.fcntl(reader, fcntl.F_GETPIPE_SZ)))
    assert pauses_after(b"a line\n")


def test_a_busy_service_gets_a_large_pipe_that_one_read_empties(pipe: tuple[int, int]) -> None:
    options = supervisord.PacedOptions()
    reader, writer = pipe
    output = bytes(2**20)
    size = os.write(writer, output)
    assert len(options.readfd(reader)) == size
    assert os.write(writer, output) == len(output)
    assert options.readfd(reader) == output
