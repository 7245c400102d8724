"""Maintains tests/long-runs.md, the last run of each file's long tests, and selects the oldest files."""

from __future__ import annotations

import contextlib
import fcntl
import math
import re
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple

import pytest
from tiers import COLLECTED, tier_of

FILE: Final = Path(__file__).resolve().parents[1] / "long-runs.md"
_HEADER: Final = """\
# Last runs of the long tests

`make test-long` updates a row when all long tests of the file have run, or when one fails; commit the result.
Dates are in UTC. The minutes include the labs and clusters that the file was the first to need.

| File | Last run | Result | Minutes |
| --- | --- | --- | ---: |
"""
_ROW: Final = re.compile(r"^\| `(.+)` \| (.+) \| (.+) \| (.+) \|$", re.MULTILINE)
#: The minutes assumed for a file that has no recorded duration.
_ASSUMED_MINUTES: Final = 5


class Run(NamedTuple):
    """A row of the table. The default, for a file that has never run, sorts first."""

    date: str = "-"
    result: str = "no complete run"
    minutes: str = "-"


def read(table: Path) -> dict[str, Run]:
    """Return the path of a test file below `tests/` -> its last run."""
    return {file: Run(*cells) for file, *cells in _ROW.findall(table.read_text(encoding="utf-8"))}


def sync_entries(runs: dict[str, Run], config: pytest.Config) -> dict[str, Run]:
    """Return ``runs`` with a row for each file with long tests, and none for a file known to have none."""
    counts = _long_tests(config)
    files = {*runs, *counts}
    return {
        file: runs.get(file, Run())
        for file in files
        if counts.get(file, (config.rootpath / "tests" / file).exists())
    }


def _long_tests(config: pytest.Config) -> Counter[str]:
    """Return the number of long tests, which may be 0, of each file that was collected completely."""
    counts = Counter[str]()
    if not (config.getoption("lf", default=False) or any("::" in word for word in config.args)):
        for item in config.stash[COLLECTED]:
            counts[_file(item.nodeid)] += tier_of(item) == "test-long"
    return counts


def _file(nodeid: str) -> str:
    return nodeid.partition("::")[0].removeprefix("tests/")


class Recorder:
    """A pytest plugin that saves each file's result at once, so that an interrupted run keeps its results.

    With ``minutes``, it runs only the least recently run files, and starts no file after that time.
    """

    def __init__(self, table: Path, minutes: float = math.inf) -> None:
        self._table, self._minutes, self._started = table, minutes, time.monotonic()
        self._reports: defaultdict[str, list[pytest.TestReport]] = defaultdict(list)
        self._all, self._selected, self._finished = Counter[str](), Counter[str](), Counter[str]()

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        """Update the list of files, and select the oldest. Their order stays, so that they share labs."""
        with self._editing() as runs:
            current = sync_entries(runs, config)
            runs.clear()
            runs.update(current)
        files, left = Counter(_file(item.nodeid) for item in items), self._minutes
        for _, file in sorted((runs.get(file, Run()).date, file) for file in files):
            if left > 0:
                self._selected[file], minutes = files[file], runs.get(file, Run()).minutes
                left -= int(minutes) if minutes.isdigit() else _ASSUMED_MINUTES
        config.hook.pytest_deselected(
            items=[item for item in items if _file(item.nodeid) not in self._selected]
        )
        items[:] = [item for item in items if _file(item.nodeid) in self._selected]
        self._all = _long_tests(config)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> None:
        """End the run if the time is over and no file is half done."""
        is_between_files = all(count == self._selected[file] for file, count in self._finished.items())
        if self._finished and is_between_files and time.monotonic() - self._started > 60 * self._minutes:
            pytest.exit(f"{self._minutes:g} minutes are over", returncode=int(item.session.testsfailed > 0))

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Record a file with its worst outcome: a failure at once, any other after the last teardown."""
        file = _file(report.nodeid)
        reports = self._reports[file]
        reports.append(report)
        # Only the xdist controller gets all reports, and only its workers collect tests.
        expected = vars(report).setdefault("long_tests", self._all[file])
        self._finished[file] += report.when == "teardown"
        if report.when == "teardown" and self._finished[file] == expected:
            outcomes = {report.outcome for report in reports if not hasattr(report, "wasxfail")}
            result = next(outcome for outcome in ("failed", "skipped", "passed") if outcome in outcomes)
            minutes = math.ceil(sum(report.duration for report in reports) / 60)
            with self._editing() as runs:
                runs[file] = Run(f"{datetime.now(UTC):%Y-%m-%d}", result, str(minutes))
        elif report.failed:
            with self._editing() as runs:
                runs[file] = runs.get(file, Run())._replace(result="failed")

    @contextlib.contextmanager
    def _editing(self) -> Iterator[dict[str, Run]]:
        with self._table.open("a") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # several runs may share a checkout
            runs = read(self._table)
            yield runs
            rows = "".join(f"| `{file}` | {' | '.join(run)} |\n" for file, run in sorted(runs.items()))
            self._table.write_text(_HEADER + rows, encoding="utf-8")
