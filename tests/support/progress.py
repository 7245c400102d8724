"""Tells how a whole run goes: a line for each file that is done, and at once why a test failed.

A run that is cut short would otherwise say nothing of its failures, nor where its time went.
"""

from __future__ import annotations

import time
from collections import Counter, defaultdict

import pytest

#: Seconds from which a test, or what it needs before and after, has a line of its own.
SLOW = 15


class Progress:
    """A plugin of pytest: the lines take the place of the dots."""

    def __init__(self, reporter: pytest.TerminalReporter) -> None:
        reporter.showfspath = False
        self.write = reporter.write_line
        self.began = time.monotonic()
        self.seconds: defaultdict[tuple[str, str], float] = defaultdict(float)
        self.tests: Counter[tuple[str, str]] = Counter()
        self.current: dict[str, str] = {}

    @pytest.hookimpl(tryfirst=True)
    def pytest_report_teststatus(self, report: pytest.TestReport) -> tuple[str, str, str] | None:
        """Count a test that passed without a dot."""
        return ("passed" if report.when == "call" else "", "", "") if report.passed else None

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Add a phase of a test to its file; say that the file before it is done."""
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
        """Say it of the last files."""
        for process in sorted(self.current):
            self.done(process)

    def done(self, process: str) -> None:
        """Write the line of the file that a process was at."""
        file = self.current.pop(process)
        seconds, tests = self.seconds[process, file], self.tests[process, file]
        self.write(f"{self.minutes()} {process:>4} {seconds:6.1f} s {tests:4} tests  {file}")

    def minutes(self) -> str:
        """Since the run began, as a line begins."""
        return f"{(time.monotonic() - self.began) / 60:5.1f} min"
