"""Render benchmark results as terminal tables, Markdown and SVG bar charts."""

from __future__ import annotations

import math
import re
import sys
from collections.abc import Callable
from html import escape
from typing import Final

from rich.table import Table as RichTable

from clusterkit.ops.cli.options import ROOT
from clusterkit.ops.common.tables import new_table
from tests.benchmarks.samples import Row, Table

PAGE: Final = ROOT / "docs" / "performance.md"
_WIDTH, _LEFT, _RIGHT = 760, 190, 90
_BAR, _GAP, _TOP, _PANEL = 18, 8, 44, 40
#: Colours that are readable on both light and dark backgrounds.
_INK, _SOFT, _KIT, _OTHER = "#6e7781", "#8c959f", "#0b63ce", "#9aa4af"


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
    found[f"CPU µs {table.cpu_of}"] = lambda row: number(row.cpu) if row.cpu else "-"
    found[f"broker CPU µs {table.cpu_of}"] = lambda row: number(row.broker)
    for group, names in _groups(table.rows[0].metrics).items():
        found[group] = _group(names)
    return found


def _groups(metrics: dict[str, float]) -> dict[str, list[str]]:
    """Group percentiles into one column: "30% p50" and "30% p95" become "30% p50 / p95"."""
    groups: dict[str, list[str]] = {}
    for name in metrics:
        head = name.partition(" p")[0] if re.search(r" p\d", name) else name
        groups.setdefault(head, []).append(name)
    return {
        f"{head} {' / '.join(name.removeprefix(head).strip() for name in names)}".strip(): names
        for head, names in groups.items()
    }


def _group(names: list[str]) -> Callable[[Row], str]:
    return lambda row: " / ".join(_metric(row.metrics[name]) for name in names)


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


def markdown(table: Table, picture: str) -> str:
    """Return the chart link, the table and the method as Markdown."""
    shown = columns(table)
    lines = [
        f"![{table.title}: a bar for each system]({picture})",
        "",
        f"| system | {' | '.join(shown)} | guarantees |",
        f"| --- |{' --- |' * (len(shown) + 1)}",
        *(
            f"| {row.name} | {' | '.join(cell(row) for cell in shown.values())} |"
            f" {table.guarantees.get(row.name, '')} |"
            for row in table.rows
        ),
        "",
        f"{_repeats(table).capitalize()}; the benchmark took {table.seconds:.0f} s. {' '.join(table.notes)}",
    ]
    return "\n".join(lines)


def _repeats(table: Table) -> str:
    runs = min(row.samples for row in table.rows)
    what = "run" if all(row.ratio is None for row in table.rows) else "pair of runs"
    if (runs, what) == (1, "run"):
        return "each row is a single run"
    return f"medians of {runs} {what if runs == 1 else what.replace('pair', 'pairs')}"


def svg(table: Table) -> str:
    """Return a self-contained SVG with two bar charts: the main value and the CPU time."""
    panel = len(table.rows) * (_BAR + _GAP)
    height = _TOP + 2 * panel + _PANEL + 8
    parts = [
        f'<text x="4" y="18" font-size="14" font-weight="600" fill="{_INK}">{escape(table.title)}</text>',
        _bars(table, table.unit, lambda row: row.value, _TOP, logarithmic=table.logarithmic),
        _bars(table, f"CPU, microseconds {table.cpu_of}", lambda row: row.cpu, _TOP + panel + _PANEL),
    ]
    values = "; ".join(f"{row.name} {number(row.value)}" for row in table.rows)
    label = escape(f"{table.title}, {table.unit}: {values}", quote=True)
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {_WIDTH} {height}" role="img"'
        f' aria-label="{label}" font-family="system-ui,sans-serif" font-size="12">{"".join(parts)}</svg>\n'
    )


def _bars(
    table: Table, title: str, of: Callable[[Row], float], top: int, *, logarithmic: bool = False
) -> str:
    scale: Callable[[float], float] = math.log1p if logarithmic else float
    longest = max([*(scale(of(row)) for row in table.rows), 1e-9])
    title += " (logarithmic)" if logarithmic else ""
    parts = [f'<text x="{_LEFT}" y="{top - 8}" fill="{_SOFT}">{escape(title)}</text>']
    for index, row in enumerate(table.rows):
        y = top + index * (_BAR + _GAP)
        width = max(scale(of(row)) / longest * (_WIDTH - _LEFT - _RIGHT), 1)
        colour = _KIT if row.name.startswith("kit") else _OTHER
        base = y + _BAR - 5
        parts.append(
            f'<text x="{_LEFT - 8}" y="{base}" text-anchor="end" fill="{_INK}">{escape(row.name)}</text>'
            f'<rect x="{_LEFT}" y="{y}" width="{width:.1f}" height="{_BAR}" rx="2" fill="{colour}"/>'
            f'<text x="{_LEFT + width + 6:.1f}" y="{base}" fill="{_INK}">{number(of(row))}</text>'
        )
    return "".join(parts)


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
