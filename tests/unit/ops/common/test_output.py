"""Shortening the output of a failed command."""

from __future__ import annotations

from clusterkit.ops.common.output import end_of

TRACEBACK = ["Traceback (most recent call last):", *(f"  line {number}" for number in range(9)), "Error"]


def test_keeps_last_lines_and_whole_traceback() -> None:
    before = [f"done {number}" for number in range(9)]
    assert end_of("\n".join(before), 3) == before[-3:]
    assert end_of("\n".join([*before, *TRACEBACK]), 3) == TRACEBACK
    assert end_of("one\ntwo", 3) == ["one", "two"]
