"""Writes the results of the benchmarks `soak` and `replicas` into the performance page."""

from __future__ import annotations

import textwrap

from tests.benchmarks import machine, report


def table(heading: list[str], rows: list[list[str]]) -> str:
    """Return a Markdown table. A cell may have any text, such as a command's error."""
    lines = []
    for row in (heading, ["---"] * len(heading), *rows):
        cells = (" ".join(cell.replace("|", r"\|").split()) for cell in row)
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def write(name: str, text: str, hardware: dict[str, str]) -> None:
    """Replace the results of the benchmark ``name`` with ``text`` and a line about the machine."""
    caption = textwrap.fill(machine.measured(hardware), width=120, break_on_hyphens=False)
    report.update_page(name, f"\n{text}\n\n{caption}")
