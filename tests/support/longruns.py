"""Maintains tests/long-runs.md: the date, result and duration of each long test's last run."""

from __future__ import annotations

import contextlib
import fcntl
import re
from collections import defaultdict
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import pytest
from tiers import COLLECTED, tier_of

FILE: Final = Path(__file__).resolve().parents[1] / "long-runs.md"
NEVER: Final = "no run recorded"
_HEADER: Final = """\
# Last runs of the long tests

`make test-long` updates this file after each test; commit the result. Dates are in UTC. A duration includes
the fixtures that the test was the first to need. After adding, renaming or removing a long test, update the
list with `make test-long TESTS=--collect-only`.

"""
#: Two lines per test: git cannot merge changes to adjacent lines, and the id line separates two results.
_ENTRY: Final = re.compile(r"^- `(.+)`\n  (.+)$", re.MULTILINE)


def read(file: Path) -> dict[str, str]:
    """Return test id -> description of its last run."""
    return dict(_ENTRY.findall(file.read_text(encoding="utf-8")))


def sync_entries(runs: dict[str, str], config: pytest.Config) -> dict[str, str]:
    """Return ``runs`` with an entry for each collected long test, and none for tests that no longer exist.

    Only files that were collected completely can show that a test no longer exists.
    """
    items = config.stash[COLLECTED]
    long = {item.nodeid for item in items if tier_of(item) == "test-long"}
    partial = config.getoption("lf", default=False) or any("::" in word for word in config.args)
    complete = set() if partial else {item.path for item in items}
    paths = {test: config.rootpath / test.partition("::")[0] for test in runs}
    unknown = {test for test, path in paths.items() if path.exists() and path not in complete}
    return {test: runs.get(test, NEVER) for test in long | unknown}


class Recorder:
    """A pytest plugin that saves each result at once, so that an interrupted run keeps its results."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._reports: defaultdict[str, list[pytest.TestReport]] = defaultdict(list)

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        """Add new long tests to the list, and remove those that no longer exist."""
        with self._editing() as runs:
            current = sync_entries(runs, session.config)
            runs.clear()
            runs.update(current)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Record a test after its teardown."""
        reports = self._reports[report.nodeid]
        reports.append(report)
        if report.when != "teardown":
            return
        outcomes = {one.outcome for one in reports}
        result = next(outcome for outcome in ("failed", "skipped", "passed") if outcome in outcomes)
        seconds = sum(one.duration for one in reports)
        with self._editing() as runs:
            runs[report.nodeid] = f"{datetime.now(UTC):%Y-%m-%d}, {result}, {seconds:.0f} s"

    @contextlib.contextmanager
    def _editing(self) -> Iterator[dict[str, str]]:
        with self._file.open("a") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # several runs may share a checkout
            runs = read(self._file)
            yield runs
            entries = "".join(f"- `{test}`\n  {run}\n" for test, run in sorted(runs.items()))
            self._file.write_text(_HEADER + entries, encoding="utf-8")
