"""The HTML that Flower's pages share."""

from __future__ import annotations

import pytest

from clusterkit.runtime.monitor.flower import elements


@pytest.mark.parametrize(
    ("moment", "words", "title"),
    [
        (700, "5m ago", "1970-01-01 00:11:40 UTC"),
        ("1970-01-01T03:16:40+01:00", "in 2h 0m", "1970-01-01 03:16:40 UTC+01:00"),
    ],
)
def test_a_time_is_an_age_with_the_exact_time_on_hover(monkeypatch, moment, words, title):
    monkeypatch.setattr(elements.time, "time", lambda: 1_000)
    assert elements.when(moment).endswith(f">{words}</time>")
    assert f'title="{title}"' in elements.when(moment)
    assert elements.exact(moment).endswith(f">{title}</time>")


@pytest.mark.parametrize("moment", [None, "", "yesterday", 1e30, {}])
def test_a_missing_or_damaged_time_is_left_out(moment):
    assert elements.when(moment) == elements.exact(moment) == ""


def test_a_release_has_the_subject_of_its_commit_as_text():
    assert elements.release("r1", "/tasks?a=1&b=2", "") == '<a href="/tasks?a=1&amp;b=2">r1</a>'
    assert elements.release("r1", "/", 'abc1234 Fix "<b>"').endswith(">Fix &quot;&lt;b&gt;&quot;</span>")


def test_a_sentence_gets_a_capital_unless_it_begins_with_a_command() -> None:
    assert elements.sentence("try again") == "Try again."
    assert elements.sentence("clusterkit failed list --dead") == "clusterkit failed list --dead."


@pytest.mark.parametrize(
    ("args", "kwargs", "written"),
    [
        ("(199,)", "{'customer': 'cus_199'}", '199, customer="cus_199"'),
        ("[[1, 2], (3,)]", "{}", "[1, 2], (3,)"),
        ("()", "{'a': {'b': 1}, 'c': \"it's: {\", 'd': (1,)}", 'a={"b": 1}, c="it\'s: {", d=(1,)'),
        ("", "{'not a name': 1, 'long': 'cut of", '…, "not a name": 1, long=\'cut of'),
        ("hidden", "also hidden", "hidden, also hidden"),
        ("", "", ""),
    ],
)
def test_arguments_are_written_as_in_a_call(args: str, kwargs: str, written: str) -> None:
    assert elements.arguments(args, kwargs) == written


def test_the_text_of_a_call_a_badge_and_a_line_stays_text() -> None:
    markup = '"><i>'
    task = {"name": f"{markup}.{markup}", "args": markup, "kwargs": markup}
    pieces = elements.call(task, markup), elements.state(markup), elements.cut(markup)
    assert not [piece for piece in pieces if "<i>" in piece]
