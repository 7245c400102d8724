"""How the monitors' answers are combined. integration/monitoring/test_tasks_page.py asks two Flowers."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

import pytest

from clusterkit.ops.remote.histories import Answer, merge_listings, merge_tasks
from clusterkit.runtime.contract.task_listing import Gap
from clusterkit.runtime.errors import BadInputError

WHOLE = "01234567-89ab-4def-8123-456789abcdef"


def iso(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).isoformat()


def row(task_id: str, at: float, **fields: str) -> Any:
    return {"id": task_id, "time": iso(at), "name": "add", "state": "SUCCESS", "last_seen": ""} | fields


def answer(*rows: Any, since: float = 1, gaps: tuple[tuple[int, int], ...] = (), **fields: Any) -> Answer:
    periods = [Gap(*gap, "a test") for gap in gaps]
    listing: Any = {
        "tasks": list(rows),
        "total": len(rows),
        "summary": "Its summary.",
        "history_since": iso(since),
        "warnings": [gap.warning for gap in periods],
        "has_more": False,
    }
    return Answer(f"since{since}", listing | fields, periods)


def test_lists_each_task_of_any_monitor_once_as_of_its_latest_event() -> None:
    first = answer(row("b", 20, state="STARTED"), row("a", 10))
    second = answer(row("c", 40), row("b", 30, name=""))
    listing = merge_listings([first, second], {}, 20)
    assert listing["tasks"] == [row("c", 40), row("b", 30), row("a", 10)]
    assert (listing["total"], listing["summary"], listing["has_more"]) == (3, "3 tasks.", False)
    listing = merge_listings([first, second], {}, 2)
    assert (len(listing["tasks"]), listing["total"], listing["has_more"]) == (2, 3, True)


def test_does_not_present_one_monitors_count_as_that_of_all() -> None:
    listing = merge_listings([answer(), answer(row("a", 10), total=7, has_more=True)], {}, 1)
    assert (listing["total"], listing["has_more"]) == (7, True)
    assert "one monitor's count" in listing["summary"]


@pytest.mark.parametrize(
    ("other", "shared"),
    [
        (answer(), []),
        (answer(gaps=((30, 40),)), []),
        (answer(gaps=((10, 20),)), [(10, 20)]),
        (answer(gaps=((5, 12), (15, 40))), [(10, 12), (15, 20)]),
        (answer(since=15), [(10, 15)]),
        (answer(since=50, gaps=((0, 50),)), [(10, 20)]),
    ],
)
def test_warns_only_of_periods_that_no_monitor_has(other: Answer, shared: list[tuple[int, int]]) -> None:
    answers = [answer(gaps=((10, 20),)), other]
    for ordered in (answers, answers[::-1]):
        listing = merge_listings(ordered, {}, 20)
        assert listing["warnings"] == [Gap(*period, "a test").warning for period in shared]
        assert listing["history_since"] == iso(1)


def test_a_warning_of_one_monitor_names_that_monitor() -> None:
    first = replace(answer(gaps=((10, 20),), warnings=["Its own.", "Of both."]), host="h1")
    listing = merge_listings([first, answer(gaps=((10, 20),), warnings=["Of both."])], {}, 20)
    assert listing["warnings"] == [Gap(10, 20, "a test").warning, "Flower on h1: Its own.", "Of both."]


@pytest.mark.parametrize(
    ("other", "states"),
    [
        (answer(), []),
        (answer(row("a", 5, state="STARTED")), ["STARTED"]),
        (answer(since=15), ["UNKNOWN"]),
        (answer(gaps=((30, 40),)), ["UNKNOWN"]),
    ],
)
def test_a_monitor_without_a_gap_decides_whether_a_task_is_still_in_a_view(
    other: Answer, states: list[str]
) -> None:
    stale = answer(row("a", 5, state="UNKNOWN", last_seen="STARTED"), gaps=((10, 20),))
    listing = merge_listings([stale, other], {"state": "running"}, 20)
    assert [task["state"] for task in listing["tasks"]] == states


def page(state: str, last_event: float, task_id: str = WHOLE, name: str = "add") -> Any:
    return {"task": {"id": task_id, "state": state, "name": name, "attempts": []}, "last_event": last_event}


@pytest.mark.parametrize(
    "pages",
    [
        [page("UNKNOWN", 0, WHOLE[:13], name=""), page("RETRY", 5)],
        [page("UNKNOWN", 5), page("RETRY", 5)],
        [page("FAILURE", 5), page("RETRY", 9, name="")],
    ],
)
def test_describes_a_task_as_of_its_latest_event(pages: list[Any]) -> None:
    for ordered in (pages, pages[::-1]):
        assert merge_tasks(ordered, WHOLE[:13]) == page("RETRY", 0)["task"]


def test_refuses_a_shortened_id_that_the_monitors_expand_differently() -> None:
    with pytest.raises(BadInputError, match="2 task IDs start with"):
        merge_tasks([page("SUCCESS", 5), page("SUCCESS", 9, WHOLE[:-1] + "0")], WHOLE[:13])
