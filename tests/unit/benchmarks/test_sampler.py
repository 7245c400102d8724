"""Tests for attributing a profiler sample to a step of task processing."""

from __future__ import annotations

import inspect

from benchwork.sampler import step


def test_attributes_sample_to_the_innermost_known_frame() -> None:
    def unnamed() -> str:
        return step(inspect.currentframe())

    def send_event() -> str:
        return unnamed()

    def on_success() -> tuple[str, str]:
        return unnamed(), send_event()

    assert on_success() == ("request", "events")
    assert unnamed() == "loop"
