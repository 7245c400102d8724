"""Measures each test file's wall time, and its CPU time with the servers that its process started.

Each test process moves into a cgroup of its own, which its descendants cannot leave by detaching. A shared
server counts for the process that started it. Without a writable cgroup v2 hierarchy, only the
process and the children that it has waited for count.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections import defaultdict
from collections.abc import Generator
from pathlib import Path

import pytest

#: The folder with the last measurement of each tier, which `tests/tools/gatetimes.py` reads.
FOLDER = Path(__file__).resolve().parents[3] / ".cluster" / ".times"
#: The second is the mount point on machines that also have cgroup v1.
_MOUNTS = (Path("/sys/fs/cgroup"), Path("/sys/fs/cgroup/unified"))
#: Files that take fewer seconds count only in the total.
_LISTED_FROM = 2


class CpuTime:
    """A pytest plugin that prints the times, and saves them if the whole of a ``tier`` runs.

    With ``containers``, Docker's cgroup counts too, if it has one for all containers.
    """

    def __init__(self, tier: str, *, containers: bool) -> None:
        self.tier = tier
        self.wall_seconds: defaultdict[str, float] = defaultdict(float)
        self.seconds: defaultdict[str, float] = defaultdict(float)
        self.groups: list[Path] = []
        with contextlib.suppress(OSError, StopIteration):
            mount = next(mount for mount in _MOUNTS if (mount / "cgroup.controllers").exists())
            current = Path("/proc/self/cgroup").read_text().rpartition("0::/")[2].strip()
            (own := mount / current / f"pytest-{os.getpid()}").mkdir()
            (own / "cgroup.procs").write_text("0")
            self.groups = [own, mount / "docker"] if containers else [own]
        self.before = self.reported = self.used()

    def used(self) -> float:
        """Return the seconds of CPU time so far. The first line of `cpu.stat` is `usage_usec N`."""
        if not self.groups:
            return sum(os.times()[:4])
        files = (group / "cpu.stat" for group in self.groups if group.exists())
        return sum(int(file.read_text().split()[1]) for file in files) / 1e6

    def pytest_collection_finish(self) -> None:
        """Do not charge the first file for the collection."""
        self.reported = self.used()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        """Add the time since the previous test to the report, which xdist sends to the controller."""
        report = yield
        if report.when == "teardown":
            before, self.reported = self.reported, self.used()
            vars(report)["cpu_seconds"] = self.reported - before
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Add a test to its file's total."""
        self.seconds[report.fspath] += getattr(report, "cpu_seconds", 0)
        self.wall_seconds[report.fspath] += report.duration

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        """Save the times. Only the xdist controller has them all."""
        if self.tier and self.seconds and not hasattr(session.config, "workerinput"):
            times = {file: [used, self.wall_seconds[file]] for file, used in self.seconds.items()}
            FOLDER.mkdir(parents=True, exist_ok=True)
            (FOLDER / f"{self.tier}.json").write_text(json.dumps(times), encoding="utf-8")

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        """Print the files, the most expensive first."""
        if listed := [(used, file) for file, used in self.seconds.items() if used >= _LISTED_FROM]:
            terminalreporter.section("CPU time, servers included")
            for used, file in [*sorted(listed, reverse=True), (self.used() - self.before, "the whole run")]:
                terminalreporter.line(f"{used:7.1f} s  {file}")

    def close(self) -> None:
        """Move the remaining processes back, and remove the cgroup."""
        for own in self.groups[:1]:
            for pid in (own / "cgroup.procs").read_text().split():
                with contextlib.suppress(OSError):  # it has exited
                    (own.parent / "cgroup.procs").write_text(pid)
            with contextlib.suppress(OSError):  # a process has started meanwhile
                own.rmdir()
