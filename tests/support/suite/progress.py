"""Reports the progress of a test run in percent, and each failure immediately.

Without this, an interrupted run would not show its failures.
"""

from __future__ import annotations

import time

import pytest

#: Percentage points between two lines.
_STEP = 5
#: Seconds after which the next finished test gets a line in any case.
_LONGEST_SILENCE = 10


class Progress:
    """A pytest plugin that prints progress lines instead of dots."""

    def __init__(self, reporter: pytest.TerminalReporter) -> None:
        reporter.showfspath = False
        vars(reporter)["_show_progress_info"] = False  # it counts the dots, and would end with 0 %
        self.write = reporter.write_line
        self.started = time.monotonic()
        self.reported_at = self.started - _LONGEST_SILENCE  # the first test gets a line
        self.finished = self.reported_percent = 0

    def pytest_sessionstart(self, session: pytest.Session) -> None:
        """Keep the session, which will know the number of tests."""
        self.session = session

    @pytest.hookimpl(tryfirst=True)
    def pytest_report_teststatus(self, report: pytest.TestReport) -> tuple[str, str, str] | None:
        """Count a passed test without printing a dot."""
        return ("passed" if report.when == "call" else "", "", "") if report.passed else None

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Print a failure, and a progress line when one is due."""
        if report.failed:
            self.write(f"\nFAILED {report.nodeid} ({report.when})\n{report.longreprtext}\n")
        if report.when != "teardown":
            return
        self.finished += 1
        total, now = self.session.testscollected, time.monotonic()
        percent = 100 * self.finished // total
        if percent // _STEP > self.reported_percent // _STEP or now - self.reported_at > _LONGEST_SILENCE:
            self.reported_percent, self.reported_at = percent, now
            minutes, seconds = divmod(int(now - self.started), 60)
            self.write(
                f"{percent:3}% {minutes:3}:{seconds:02}  {self.finished} of {total}  {report.location[0]}"
            )
