"""A step that takes long says so, and less and less often."""

from __future__ import annotations

from clusterkit.ops.common.waits import Waits


def said(waits: Waits, until: int) -> list[int]:
    """The seconds at which something was said, asked every second."""
    return [now for now in range(until + 1) if waits.to_say(now)]


def test_a_quick_step_says_nothing() -> None:
    waits = Waits()
    waits.begin("h1", "Look", 0)
    assert said(waits, 2) == []
    waits.end("h1")
    assert said(waits, 500) == []


def test_the_pauses_grow_to_a_minute() -> None:
    waits = Waits()
    waits.begin("h1", "Stop", 0)
    assert said(waits, 300) == [3, 10, 40, 100, 160, 220, 280]


def test_hosts_at_the_same_step_share_a_line_until_each_has_ended() -> None:
    waits = Waits()
    waits.begin("h4", "Stop", 0)
    waits.begin("h5", "Stop", 2)
    waits.begin("h6", "Look", 35)
    assert [str(wait) for wait in waits.to_say(35)] == ["h4, h5: Stop (35 s)"]
    waits.end("h4")
    assert [str(wait) for wait in waits.long(37)] == ["h5: Stop (35 s)"]


def test_hosts_that_wait_for_something_else_have_lines_of_their_own() -> None:
    waits = Waits()
    waits.begin("h4", "Stop", 0, "to end: worker-cpu")
    waits.begin("h5", "Stop", 0, "to end: flower")
    assert [(wait.hosts, wait.hint) for wait in waits.to_say(10)] == [
        (("h4",), "to end: worker-cpu"),
        (("h5",), "to end: flower"),
    ]


def test_the_next_step_begins_anew() -> None:
    waits = Waits()
    waits.begin("h1", "Stop", 0)
    assert waits.to_say(60)
    waits.begin("h1", "Remove", 61)
    assert not waits.to_say(63)
    assert waits.to_say(64)
    waits.clear()
    assert not waits.long(1000)
