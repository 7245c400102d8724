"""Tests for benchmark tables."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from rich.console import Console

from tests.benchmarks import report
from tests.benchmarks.samples import Pair, Sample, Table, rows


def table(**metrics: float) -> Table:
    pairs = [Pair("a <peer>", Sample(3_000, 40, 5, metrics), Sample(1_500, 80, 10, metrics))]
    return Table(
        "drain", "Drain", "tasks/s", rows("kit", pairs), ("How.",), {"kit": "late", "a <peer>": "early"}
    )


def test_terminal_table_has_each_systems_rate_ratio_and_metrics() -> None:
    console = Console(width=160)
    with console.capture() as capture:
        console.print(report.terminal(table(twice=7)))
    assert "a <peer> 1,500 2.00 80.0 10.0 7" in " ".join(capture.get().split())
    assert "1 pair of runs" in capture.get()


def test_footnotes_list_guarantees_and_method() -> None:
    assert report.footnotes(table()).splitlines() == ["kit: late", "a <peer>: early", "How."]


def test_shows_range_only_for_several_runs() -> None:
    assert "lowest to highest" not in report.columns(table())
    pairs = [Pair("peer", Sample(value, 4, 5), Sample(value, 8, 10)) for value in (20.0, 30.0)]
    shown = report.columns(replace(table(), rows=rows("kit", pairs)))
    assert shown["lowest to highest"](rows("kit", pairs)[0]) == "20.0 to 30.0"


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
