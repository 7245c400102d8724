"""The soak's ledger notices what is lost, and its report needs only the saved files."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.benchmarks.report import PAGE
from tests.benchmarks.soak import report
from tests.benchmarks.soak.app.soakapp import RECORD, result_of
from tests.benchmarks.soak.ledger import FAILURES, PLAIN, Batch, Ledger, Runs
from tests.benchmarks.soak.record import Record, Sample, Step
from tests.support.servers import resultstore


def test_a_repeated_run_does_not_hide_a_lost_task(tmp_path: Path) -> None:
    runs = Runs(tmp_path / "runs")
    for number in (0, 3, 3, 1):
        with runs.path.open("ab") as file:
            file.write(RECORD.pack(number))
        runs.update()
    assert (runs.finished, runs.repeated) == (3, 1)
    assert runs.missing(range(4)) == 1
    assert runs.missing(range(100, 110)) == 10


def test_finds_missing_and_wrong_results(tmp_path: Path) -> None:
    with resultstore.running(tmp_path, replicated=False) as store:
        app = store.app("worker")
        app.backend.store_result("0", result_of(0), "SUCCESS")
        app.backend.store_result("1", result_of(0), "SUCCESS")
        app.backend.store_result("2", ValueError(result_of(2)), "FAILURE")
        assert list(Ledger(app).wrong_results(Batch(PLAIN, range(4), str))) == ["1", "2", "3"]
        assert list(Ledger(app).wrong_results(Batch(FAILURES, range(4), str))) == ["0", "1", "3"]


def test_writes_a_saved_run_into_the_page(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "images").mkdir()
    page = Path(shutil.copy(PAGE, tmp_path))
    monkeypatch.setattr("tests.benchmarks.report.PAGE", page)
    record = Record(tmp_path / "run")
    record.begin({"date": "2026-01-02"})
    for index, (pid, cpu) in enumerate([(7, 10), (7, 14), (8, 3)]):  # a release replaces the process
        process = {"service": "worker", "pid": pid, "memory": 50 + index, "files": 9, "cpu": cpu}
        record.add(Sample(5 * index, 2_000, 1_000 * index, [process], {"log": 1}))
    record.add(Step("First release", 6, 2, passed=False, outcome="two\nlines"))
    printed = report.publish(Record(record.directory), write=True)
    assert "| First release | 2.00 | **Failed:** two lines |" in page.read_text()
    assert "Peak memory in MiB: worker 52. Peak disk use in MiB: log 1." in page.read_text()
    assert "| worker: memory, MiB | 50 | 51 | 52 | 52 | 52 | 52 |" in printed
    assert "| CPU ms per task | 2.00 | 2.00 |" in printed
    assert "worker: open files" in (tmp_path / "images" / report.PICTURE).read_text()
