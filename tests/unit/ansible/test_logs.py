"""Tests for the log excerpt that is shown when a service fails to start."""

from __future__ import annotations

from ansible.module_utils.clusterkit_logs import with_lines

HEADER = "Traceback (most recent call last):"


def shown(lines: list[str]) -> list[str]:
    message, source, *rest = with_lines("it exited", "a.log", lines).splitlines()
    assert (message, source) == ("it exited", "From a.log:")
    return [line.removeprefix("  ") for line in rest]


def test_shows_short_log_in_full_and_omits_the_middle_of_a_long_one() -> None:
    lines = [f"line {number}" for number in range(100)]
    assert shown(lines[:44]) == lines[:44]
    assert shown(lines) == [*lines[:14], "... 56 lines ...", *lines[-30:]]


def test_keeps_only_the_last_traceback_and_its_cause_in_full() -> None:
    frames = [f"  frame {number}" for number in range(50)]
    reason = "The above exception was the direct cause of the following exception:"
    last = ["Cannot start:", HEADER, *frames, "KeyError", "", reason, "", HEADER, *frames, "ValueError"]
    before = [HEADER, *frames, "KeyError", "it is started again"]
    after = [f"done {number}" for number in range(40)]
    assert shown([*before, *last]) == [before[-1], *last]
    assert shown([*before, *last, *after]) == [before[-1], *last, "... 10 lines ...", *after[10:]]


def test_prefers_a_whole_traceback_to_one_that_celery_logged_in_pieces() -> None:
    whole = [HEADER, '  File "shop.py", line 7, in tick', "KeyError: 'x'"]
    pieces = [f"[WARNING/MainProcess] {piece}" for piece in (HEADER, *"    ", *"^" * 50, "KeyError")]
    assert shown([*whole, *pieces]) == [*whole, pieces[0], pieces[-1]]
