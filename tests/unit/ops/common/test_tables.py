"""Tables on a narrow terminal."""

from __future__ import annotations

import io
from typing import TYPE_CHECKING

import pytest
from rich.console import Console

from clusterkit.ops.common.tables import new_table
from clusterkit.runtime.monitor.queue_overview import NUMBERS, SHORT_HEADINGS

if TYPE_CHECKING:
    from rich.table import Table


def printed(table: Table, width: int = 80) -> list[list[str]]:
    """Return the words of each line."""
    Console(file=(output := io.StringIO()), width=width).print(table)
    return [line.split() for line in output.getvalue().splitlines()]


@pytest.mark.parametrize("width", [40, 80])
@pytest.mark.parametrize("number", ["0", "100,000"])
def test_keeps_headings_and_numbers_whole(number: str, width: int) -> None:
    table = new_table("Queues", "queue", *SHORT_HEADINGS, right=SHORT_HEADINGS, whole=("queue",))
    table.add_row("default", *[number] * len(NUMBERS))
    lines = printed(table, width)
    assert {word for line in lines for word in line} == {
        *("Queues", "queue", "default", number),
        *" ".join(SHORT_HEADINGS).split(),
    }
    rows = [line[1:] for line in lines if line[:1] == ["default"]]
    assert sum(map(len, rows)) == len(NUMBERS)
    assert (len(rows) == 1) == ((number, width) == ("0", 80)), "it is split only if it cannot fit"


def test_wraps_at_spaces_before_it_breaks_a_name() -> None:
    table = new_table("", "name", "task", "rule")
    row = ("send-the-weekly-digest", "shop.newsletter.tasks.send_weekly_digest", "at 08:30 on every Monday")
    table.add_row(*row)
    assert sorted(word for line in printed(table)[1:] for word in line) == sorted(" ".join(row).split())


def test_breaks_a_word_that_cannot_fit_without_losing_text() -> None:
    table = new_table("", "state", "arguments")
    table.add_row("SUCCESS", "x" * 200)
    headings, (state, start), *rest = printed(table)
    assert (headings, state) == (["state", "arguments"], "SUCCESS")
    assert start + "".join(word for line in rest for word in line) == "x" * 200
