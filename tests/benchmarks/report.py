"""Render benchmark results as terminal tables, and replace a table of the performance page."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Final

from rich.table import Table as RichTable

from clusterkit.ops.cli.options import ROOT
from clusterkit.ops.common.tables import new_table
from tests.benchmarks.samples import Row, Table

PAGE: Final = ROOT / "docs" / "performance.md"


def number(value: float) -> str:
    """Format a value with about three significant digits."""
    if value >= 100:
        return f"{value:,.0f}"
    return f"{value:.1f}" if value >= 10 else f"{value:.2f}"


def columns(table: Table) -> dict[str, Callable[[Row], str]]:
    """Map each column heading to the function that formats its cell."""
    found: dict[str, Callable[[Row], str]] = {table.unit: lambda row: number(row.value)}
    if any(row.samples > 1 for row in table.rows):
        found["lowest to highest"] = lambda row: f"{number(row.lowest)} to {number(row.highest)}"
    if any(row.ratio is not None for row in table.rows):
        found["first row / this row"] = lambda row: "" if row.ratio is None else f"{row.ratio:.2f}"
    found["CPU µs per task"] = lambda row: number(row.cpu) if row.cpu else "-"
    found["broker CPU µs per task"] = lambda row: number(row.broker)
    for name in table.rows[0].metrics:
        found[name] = lambda row, name=name: _metric(row.metrics[name])
    return found


def _metric(value: float) -> str:
    return number(value) if value >= 100 else f"{value:.3g}"


def terminal(table: Table) -> RichTable:
    """Return the table for printing in a terminal."""
    shown = columns(table)
    found = new_table(f"{table.title}, {_repeats(table)}", "system", *shown, right=tuple(shown))
    for row in table.rows:
        found.add_row(row.name, *(cell(row) for cell in shown.values()))
    return found


def footnotes(table: Table) -> str:
    """Return the text below a terminal table: each system's guarantees, then the method."""
    guarantees = (f"{name}: {text}" for name, text in table.guarantees.items())
    return "\n".join((*guarantees, *table.notes, ""))


def _repeats(table: Table) -> str:
    runs = min(row.samples for row in table.rows)
    what = "run" if all(row.ratio is None for row in table.rows) else "pair of runs"
    if (runs, what) == (1, "run"):
        return "each row is a single run"
    return f"medians of {runs} {what if runs == 1 else what.replace('pair', 'pairs')}"


_MARK: Final = "<!-- {word} of bench {name}: written by make bench WRITE=1 -->"


def update_page(name: str, text: str) -> bool:
    """Replace the table of the benchmark ``name`` in `PAGE` with ``text``. Return whether it has one."""
    page = PAGE.read_text(encoding="utf-8")
    start = _MARK.format(word="start", name=name)
    if start not in page:
        sys.stderr.write(f"Nothing was written, because {PAGE.name} has no table that starts with {start}\n")
        return False
    PAGE.write_text(between_marks(page, name, text), encoding="utf-8")
    return True


def between_marks(page: str, name: str, text: str) -> str:
    """Return ``page`` with the content between the marker comments of ``name`` replaced by ``text``.

    Raises:
        ValueError: A marker is missing.
    """
    start, end = (_MARK.format(word=word, name=name) for word in ("start", "end"))
    head, found, rest = page.partition(start)
    _, found_end, tail = rest.partition(end)
    if not found or not found_end:
        raise ValueError(f"the page has no marks {start} and {end}, in this order")
    return f"{head}{start}\n{text}\n{end}{tail}"
