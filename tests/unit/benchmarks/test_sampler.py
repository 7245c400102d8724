"""Which step of a task a sample counts for."""

from __future__ import annotations

import inspect

from benchwork.sampler import step


def test_the_innermost_frame_that_is_named_decides() -> None:
    def unnamed() -> str:
        return step(inspect.currentframe())

    def send_event() -> str:
        return unnamed()

    def on_success() -> tuple[str, str]:
        return unnamed(), send_event()

    assert on_success() == ("request", "events")
    assert unnamed() == "loop"
