"""Plans the runs of the long tests, and lets an interrupted run resume.

tests/long-minutes.json lists each target's files with their minutes, which include the labs and clusters that
a file was the first to need. The results of this checkout's runs are in .cluster/.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import math
import subprocess
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

import pytest

from tests.support.suite.tiers import COLLECTED, LONG_TARGETS, PROCESSES, select

FILE: Final = Path(__file__).resolve().parents[2] / "long-minutes.json"
#: The minutes assumed for a file that has no recorded duration.
_ASSUMED_MINUTES: Final = 5


class Run(NamedTuple):
    """The last run of a target's tests in one file."""

    commit: str = ""
    result: str = ""
    minutes: int | None = None


#: (make target, path of a test file below `tests/`) -> its last run.
Runs = dict[tuple[str, str], Run]


def read(table: Path) -> Runs:
    """Return the files in the ``table`` of minutes, with their results in this checkout."""
    minutes, results = (
        json.loads(path.read_bytes() or "{}") if path.exists() else {} for path in (table, _results(table))
    )
    return {
        (target, file): Run(*results.get(target, {}).get(file, ("", "")), minutes[target][file])
        for target in minutes
        for file in minutes[target]
    }


def _results(table: Path) -> Path:
    return table.parents[1] / ".cluster" / ".long-runs.json"


def _write(table: Path, runs: Runs) -> None:
    minutes, results = defaultdict(dict), defaultdict(dict)
    for (target, file), run in sorted(runs.items()):
        minutes[target][file] = run.minutes
        results[target][file] = (run.commit, run.result)
    for path, content in ((table, minutes), (_results(table), results)):
        path.parent.mkdir(exist_ok=True)
        path.write_text(json.dumps(content, indent=1) + "\n", encoding="utf-8")


def commit(table: Path) -> str:
    """Return the commit under test, with `+` if files have changed since. The table itself does not count."""

    def git(*arguments: str) -> str:
        command = ["git", *arguments, "--", ":/", f":!{table.name}"]
        return subprocess.check_output(command, cwd=table.parent, text=True).strip()

    name = git("log", "-1", "--format=%H")[:8]
    return f"{name}+" if git("status", "--porcelain") else name


def shard(text: str) -> tuple[int, int]:
    """Parse text like `2/8` into a part's number and the count of parts, or raise `pytest.UsageError`."""
    number, _, count = text.partition("/")
    if not (number.isdecimal() and count.isdecimal() and 1 <= int(number) <= int(count)):
        raise pytest.UsageError(f"SHARD={text} names no part; for the second of eight, use SHARD=2/8")
    return int(number), int(count)


def planned_minutes(runs: Runs, target: str, file: str) -> int:
    """Return the recorded minutes of a target's tests in a file, or else those of all its long tests."""
    recorded = (runs.get((name, file), Run()).minutes for name in (target, "test-long"))
    return next(filter(None, recorded), _ASSUMED_MINUTES)


def divide(minutes: dict[str, int], count: int) -> list[dict[str, int]]:
    """Divide ``minutes`` (name -> duration) into ``count`` parts of about the same duration."""
    parts: list[dict[str, int]] = [{} for _ in range(count)]
    for name in sorted(minutes, key=lambda name: (-minutes[name], name)):
        shortest = min(parts, key=lambda part: sum(part.values()))
        shortest[name] = minutes[name]
    return parts


def sync_entries(runs: Runs, config: pytest.Config) -> Runs:
    """Return ``runs`` with a row for each file with long tests, and none for a file known to have none."""
    counts = _long_tests(config)
    return {
        (target, file): runs.get((target, file), Run())
        for target, file in {*runs, *counts}
        if counts.get((target, file), (config.rootpath / "tests" / file).exists())
    }


def _long_tests(config: pytest.Config) -> Counter[tuple[str, str]]:
    """Return each target's number of tests, which may be 0, in each file that was collected completely."""
    if config.getoption("lf", default=False) or any("::" in word for word in config.args):
        return Counter()
    items = config.stash[COLLECTED]
    counts = Counter({(target, _file(item.nodeid)): 0 for target in LONG_TARGETS for item in items})
    counts.update((target, _file(item.nodeid)) for target in LONG_TARGETS for item in select(items, target))
    return counts


def _file(nodeid: str) -> str:
    return nodeid.partition("::")[0].removeprefix("tests/")


class Recorder:
    """A pytest plugin that saves each file's result at once, so that an interrupted run can resume.

    Unless the command line names paths, it leaves out the files that have already passed on ``commit``.
    """

    def __init__(self, table: Path, target: str, commit: str, shard: tuple[int, int]) -> None:
        self._table = table
        self._target = target
        self._commit = commit
        self._shard = shard
        self._reports: defaultdict[str, list[pytest.TestReport]] = defaultdict(list)
        self._all = Counter[tuple[str, str]]()
        self._finished = Counter[str]()
        self._planned: dict[str, int] = {}

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        """Update the list of files, and select those of the shard that still have to pass."""
        with self._editing() as runs:
            current = sync_entries(runs, config)
            runs.clear()
            runs.update(current)
        number, count = self._shard
        files = {_file(item.nodeid) for item in items}
        part = divide({file: planned_minutes(runs, self._target, file) for file in files}, count)[number - 1]
        passed = set() if config.getoption("file_or_dir") else self._passed(runs)
        self._planned = {file: minutes for file, minutes in part.items() if file not in passed}
        config.hook.pytest_deselected(
            items=[item for item in items if _file(item.nodeid) not in self._planned]
        )
        items[:] = [item for item in items if _file(item.nodeid) in self._planned]
        self._all = _long_tests(config)

    def _passed(self, runs: Runs) -> set[str]:
        """Return the files that have passed on this very code."""
        if self._commit.endswith("+"):
            return set()
        return {
            file
            for (target, file), run in runs.items()
            if target == self._target and run.commit == self._commit and run.result == "passed"
        }

    def _remaining(self) -> set[str]:
        runs = read(self._table)
        return {file for target, file in runs if target == self._target} - self._passed(runs)

    def pytest_sessionfinish(self, session: pytest.Session, exitstatus: int) -> None:
        """Succeed if nothing ran because every file has already passed."""
        if exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and not self._remaining():
            session.exitstatus = pytest.ExitCode.OK

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        """Print how much of the commit is verified and, with `--collect-only`, the plan."""
        terminalreporter.section(f"make {self._target} on {self._commit}")
        if terminalreporter.config.getoption("collectonly"):
            for file, minutes in self._planned.items():
                terminalreporter.line(f"{minutes:4} min  {file}")
            parts = divide(self._planned, PROCESSES.get(self._target, 1))
            shares = " + ".join(str(sum(part.values())) for part in parts)
            terminalreporter.line(f"planned minutes, by process: {shares}")
        if self._commit.endswith("+"):
            terminalreporter.line("The checkout has uncommitted changes, so this run verifies no commit.")
        else:
            terminalreporter.line(f"files that have not passed on this commit: {len(self._remaining())}")

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Record a file with its worst outcome: a failure at once, any other after the last teardown."""
        file = _file(report.nodeid)
        key = self._target, file
        reports = self._reports[file]
        reports.append(report)
        # Only the xdist controller gets all reports, and only its workers collect tests.
        expected = vars(report).setdefault("long_tests", self._all[key])
        self._finished[file] += report.when == "teardown"
        if report.when == "teardown" and self._finished[file] == expected:
            outcomes = {report.outcome for report in reports if not hasattr(report, "wasxfail")}
            result = next(outcome for outcome in ("failed", "skipped", "passed") if outcome in outcomes)
            minutes = math.ceil(sum(report.duration for report in reports) / 60)
            with self._editing() as runs:
                runs[key] = Run(self._commit, result, minutes)
        elif report.failed:
            with self._editing() as runs:
                runs[key] = Run(self._commit, "failed", runs.get(key, Run()).minutes)

    @contextlib.contextmanager
    def _editing(self) -> Iterator[Runs]:
        with self._table.open("a") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # several runs may share a checkout
            runs = read(self._table)
            yield runs
            _write(self._table, runs)
