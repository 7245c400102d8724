"""Every test is in one tier, and the list of long tests is complete. `make test-component` collects all."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests.support.harness import ROOT
from tests.support.suite import longruns
from tests.support.suite.tiers import COLLECTED, GATE, TIERS, select


def test_every_test_is_in_exactly_one_tier(pytestconfig: pytest.Config) -> None:
    targets = re.findall(r"^(test[a-z-]*):", (ROOT / "Makefile").read_text(), re.MULTILINE)
    assert set(targets) == {*TIERS, "test-release"}
    items = pytestconfig.stash[COLLECTED]
    assert Counter(item for tier in TIERS for item in select(items, tier)) == Counter(items)


def test_the_gate_or_the_release_tests_check_every_guarantee(pytestconfig: pytest.Config) -> None:
    def functions(items: list[pytest.Item]) -> set[str]:
        return {item.name.partition("[")[0] for item in items}

    items = pytestconfig.stash[COLLECTED]
    checked = functions([item for target in (*GATE, "test-release") for item in select(items, target)])
    cited = set(re.findall(r"`(test_\w+)`", (ROOT / "docs/promises.md").read_text(encoding="utf-8")))
    assert "test_a_killed_broker_loses_no_confirmed_task" in cited
    unchecked = (cited & functions(items)) - checked
    assert unchecked == set(), "mark each test `gate`, or `release` if it is too long for CI"


def test_the_list_of_long_runs_has_every_file_with_long_tests_and_no_other(
    pytestconfig: pytest.Config,
) -> None:
    runs = longruns.read(longruns.FILE)
    outdated = sorted(runs.keys() ^ longruns.sync_entries(runs, pytestconfig).keys())
    assert outdated == [], "run: make test-long TESTS=--collect-only"


CONFTEST = """
import pytest
from tests.support.suite import longruns, tiers
def pytest_configure(config):
    config.pluginmanager.register(longruns.Recorder(config.rootpath / "tests/table.json", *{arguments}))
@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    config.stash[tiers.COLLECTED] = items.copy()
"""
LONG_TESTS = """
import pytest
pytestmark = [pytest.mark.long, pytest.mark.release]
def test_one(request): {body}
def test_two(): pass
"""


def run_long(
    root: Path, bodies: dict[str, str], *options: str, commit: str = "abc", shard: tuple[int, int] = (1, 1)
) -> tuple[int, set[str]]:
    """Add and run ``bodies`` (file's name -> a test's code); return the exit code and the names that ran."""
    (root / "tests/unit").mkdir(parents=True, exist_ok=True)
    (root / "conftest.py").write_text(CONFTEST.format(arguments=("test-release", commit, shard)))
    for name, body in bodies.items():
        (root / f"tests/unit/test_{name}.py").write_text(LONG_TESTS.format(body=body))
    variables = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-B", "-m", "pytest", "--verbose", f"--rootdir={root}", *options]
    done = subprocess.run(
        command, cwd=root, env=os.environ | variables, capture_output=True, text=True, check=False
    )
    return done.returncode, set(re.findall(r"test_(\w+)\.py::test_one", done.stdout))


def recorded(root: Path) -> dict[str, str]:
    """Return the name of each file -> its result on the commit `abc`."""
    runs = longruns.read(root / "tests/table.json").items()
    return {
        Path(file).stem.removeprefix("test_"): run.result for (_, file), run in runs if run.commit == "abc"
    }


def test_a_file_is_recorded_with_its_worst_outcome_and_passes_only_as_a_whole(tmp_path: Path) -> None:
    bodies = {"good": "pass", "bad": "request.addfinalizer(pytest.fail)", "skip": "pytest.skip()"}
    bodies |= {"half_good": "pass", "half_bad": "assert False"}
    assert run_long(tmp_path, bodies, "-k", "not (half_ and test_two)") == (1, set(bodies))
    assert recorded(tmp_path) == {"good": "passed", "bad": "failed", "skip": "skipped", "half_bad": "failed"}


def test_a_file_is_recorded_if_its_tests_run_in_different_processes(tmp_path: Path) -> None:
    options = ("-p", "xdist.plugin", "--numprocesses=2")  # each process gets one of the two tests
    assert run_long(tmp_path, {"spread": "pass"}, *options) == (0, {"spread"})
    assert recorded(tmp_path) == {"spread": "passed"}
    assert run_long(tmp_path, {}, *options) == (0, set())


def test_an_interrupted_run_resumes_only_on_the_same_commit(tmp_path: Path) -> None:
    bodies = {"a": "pass", "b": "assert False", "c": "raise KeyboardInterrupt", "d": "pass"}
    assert run_long(tmp_path, bodies) == (pytest.ExitCode.INTERRUPTED, {"a", "b", "c"})
    assert run_long(tmp_path, {"b": "pass", "c": "pass"}) == (0, {"b", "c", "d"})
    assert run_long(tmp_path, {}, "tests/unit/test_a.py") == (0, {"a"})
    for commit in ("def", "def+", "def+"):
        assert run_long(tmp_path, {}, commit=commit) == (0, set(bodies))


def test_shards_divide_the_files_by_their_recorded_minutes(tmp_path: Path) -> None:
    minutes = {"a": 10, "b": 30, "c": 15}
    table = {"test-long": {f"unit/test_{name}.py": minutes[name] for name in minutes}}
    (tmp_path / "tests").mkdir()
    for number, expected in enumerate([{"b"}, {"a", "c"}], start=1):
        (tmp_path / "tests/table.json").write_text(json.dumps(table))
        assert run_long(tmp_path, dict.fromkeys(minutes, "pass"), shard=(number, 2)) == (0, expected)


def test_the_commit_under_test_changes_with_every_file_but_the_table(tmp_path: Path) -> None:
    def commit_all() -> None:
        git = ["git", "-c", "user.name=Ann", "-c", "user.email=ann@example.com"]
        for arguments in (["init"], ["add", "."], ["commit", "--no-gpg-sign", "--message=Change"]):
            subprocess.run([*git, *arguments], cwd=tmp_path, check=True)

    table = tmp_path / "tests" / "table.json"
    table.parent.mkdir()
    (tmp_path / "code.py").touch()
    commit_all()
    first = longruns.commit(table)
    table.touch()
    assert longruns.commit(table) == first
    commit_all()
    assert longruns.commit(table) == first
    (tmp_path / "code.py").write_text("changed")
    assert longruns.commit(table) == f"{first}+"
    commit_all()
    assert not longruns.commit(table).startswith(first)


def test_plain_pytest_runs_the_quick_tier_and_imports_no_other_file() -> None:
    variables = {
        name: value for name, value in os.environ.items() if not name.startswith(("TEST_", "PYTEST_"))
    }
    command = [sys.executable, "-m", "pytest", "--collect-only", "--quiet"]
    done = subprocess.run(command, cwd=ROOT, env=variables, capture_output=True, text=True, check=True)
    assert set(re.findall(r"^tests/(\w+)/", done.stdout, re.MULTILINE)) == {"unit", "smoke"}
    (deselected,) = re.findall(r"(\d+) deselected", done.stdout)
    assert int(deselected) < 100  # only the tests in unit/ that a marker moves to another tier
