"""Reports the progress of a test run: one line per finished file, and each failure immediately.

Without this, an interrupted run would show neither its failures nor its timings.
"""

from __future__ import annotations

import time
from collections import Counter, defaultdict

import pytest

#: A setup, call or teardown that takes at least this many seconds is reported on its own line.
SLOW = 15


class Progress:
    """A pytest plugin that prints progress lines instead of dots."""

    def __init__(self, reporter: pytest.TerminalReporter) -> None:
        reporter.showfspath = False
        self.write = reporter.write_line
        self.started = time.monotonic()
        self.seconds: defaultdict[tuple[str, str], float] = defaultdict(float)
        self.tests: Counter[tuple[str, str]] = Counter()
        self.current: dict[str, str] = {}

    @pytest.hookimpl(tryfirst=True)
    def pytest_report_teststatus(self, report: pytest.TestReport) -> tuple[str, str, str] | None:
        """Count a passed test without printing a dot."""
        return ("passed" if report.when == "call" else "", "", "") if report.passed else None

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Add a test phase to its file's totals, and report the previous file if this is a new one."""
        node = getattr(report, "node", None)
        process, file = (node.gateway.id if node else ""), report.location[0]
        before = self.current.get(process)
        if before not in {None, file}:
            self.done(process)
        self.current[process] = file
        self.seconds[process, file] += report.duration
        self.tests[process, file] += report.when == "call" or (report.when == "setup" and not report.passed)
        if report.duration >= SLOW:
            self.write(
                f"{self.minutes()} {process:>4} {report.duration:6.1f} s {report.when:8} {report.nodeid}"
            )
        if report.failed:
            self.write(f"\nFAILED {report.nodeid} ({report.when})\n{report.longreprtext}\n")

    def pytest_sessionfinish(self) -> None:
        """Report the last file of each process."""
        for process in sorted(self.current):
            self.done(process)

    def done(self, process: str) -> None:
        """Print the totals of the file that ``process`` was running."""
        file = self.current.pop(process)
        seconds, tests = self.seconds[process, file], self.tests[process, file]
        self.write(f"{self.minutes()} {process:>4} {seconds:6.1f} s {tests:4} tests  {file}")

    def minutes(self) -> str:
        """Return the time since the run started, formatted as a line prefix."""
        return f"{(time.monotonic() - self.started) / 60:5.1f} min"
