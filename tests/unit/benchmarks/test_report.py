"""Tests for benchmark tables and charts."""

from __future__ import annotations

import math
import xml.etree.ElementTree as ET
from dataclasses import replace
from pathlib import Path

import pytest
from rich.console import Console

from tests.benchmarks import report
from tests.benchmarks.samples import Pair, Sample, Table, row, rows

SVG = "{http://www.w3.org/2000/svg}"


def table(**metrics: float) -> Table:
    pairs = [Pair("a <peer>", Sample(3_000, 40, 5, metrics), Sample(1_500, 80, 10, metrics))]
    return Table(
        "drain", "Drain", "tasks/s", rows("kit", pairs), ("How.",), {"kit": "late", "a <peer>": "early"}
    )


def test_markdown_has_a_line_for_each_system_with_its_ratio_and_guarantees() -> None:
    text = report.markdown(table(), "images/x.svg")
    assert "| a <peer> | 1,500 | 2.00 | 80.0 | 10.0 | early |" in text
    assert "| kit | 3,000 |" in text
    assert "| first row / this row | CPU µs per task | broker CPU µs per task |" in text
    assert "![Drain: a bar for each system](images/x.svg)" in text


def test_percentiles_of_one_load_share_a_column() -> None:
    shown = report.columns(table(**{"30% p50": 1, "30% p95": 2, "90% p50": 3}))
    assert "30% p50 / p95" in shown
    assert shown["30% p50 / p95"](table(**{"30% p50": 1, "30% p95": 2, "90% p50": 3}).rows[0]) == "1 / 2"


def test_terminal_table_shows_the_same_values() -> None:
    console = Console(width=160)
    with console.capture() as capture:
        console.print(report.terminal(table()))
    assert "3,000" in capture.get()
    assert "1 pair of runs" in capture.get()


def test_footnotes_list_guarantees_and_method() -> None:
    assert report.footnotes(table()).splitlines() == ["kit: late", "a <peer>: early", "How."]


def test_svg_chart_has_a_bar_per_system_and_panel() -> None:
    root = ET.fromstring(report.svg(table()))  # noqa: S314 - our own picture
    bars = root.findall(f"{SVG}rect")
    assert len(bars) == 4
    assert float(bars[0].attrib["width"]) == pytest.approx(2 * float(bars[1].attrib["width"]), rel=0.01)
    assert "a <peer> 1,500" in root.attrib["aria-label"]


def test_logarithmic_chart_scales_bars_by_logarithm() -> None:
    root = ET.fromstring(report.svg(replace(table(), logarithmic=True)))  # noqa: S314 - our own picture
    kit, peer = (float(bar.attrib["width"]) for bar in root.findall(f"{SVG}rect")[:2])
    assert kit / peer == pytest.approx(math.log1p(3_000) / math.log1p(1_500), rel=0.01)


def test_shows_range_only_for_several_runs() -> None:
    assert "lowest to highest" not in report.columns(table())
    pairs = [Pair("peer", Sample(value, 4, 5), Sample(value, 8, 10)) for value in (20.0, 30.0)]
    shown = report.columns(replace(table(), rows=rows("kit", pairs)))
    assert shown["lowest to highest"](rows("kit", pairs)[0]) == "20.0 to 30.0"


def test_systems_without_pairs_have_no_ratio() -> None:
    alone = replace(table(), rows=(row("kit", [Sample(1, 2, 3)]),))
    assert "first row / this row" not in report.columns(alone)
    assert "Each row is a single run;" in report.markdown(alone, "x.svg")


def test_replaces_only_the_text_between_markers() -> None:
    start = "<!-- start of bench x: written by make bench WRITE=1 -->"
    end = "<!-- end of bench x: written by make bench WRITE=1 -->"
    page = f"before\n{start}\nold\n{end}\nafter\n"
    assert report.between_marks(page, "x", "new") == f"before\n{start}\nnew\n{end}\nafter\n"


def test_writes_only_a_benchmark_that_has_a_table_on_the_page(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    before = report.PAGE.read_text()
    page = tmp_path / "performance.md"
    page.write_text(before)
    monkeypatch.setattr(report, "PAGE", page)
    assert not report.update_page("unlisted", "new figures")
    assert page.read_text() == before
    assert "Nothing was written" in capsys.readouterr().err
    assert report.update_page("replicas", "new figures")
    assert "-->\nnew figures\n<!-- end of bench replicas" in page.read_text()


def test_rejects_page_without_markers() -> None:
    with pytest.raises(ValueError, match="no marks"):
        report.between_marks("text", "x", "new")


@pytest.mark.parametrize(("value", "expected"), [(12_345.6, "12,346"), (12.34, "12.3"), (1.234, "1.23")])
def test_rounds_numbers_to_significant_digits(value: float, expected: str) -> None:
    assert report.number(value) == expected
