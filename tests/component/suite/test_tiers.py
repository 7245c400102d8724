"""Every test is in one tier, and the list of long tests is complete. `make test-integration` collects all."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import longruns
import pytest
from harness import ROOT
from tiers import COLLECTED, TIERS, is_selected


def test_every_test_is_run_by_exactly_one_make_target(pytestconfig: pytest.Config) -> None:
    targets = re.findall(r"^(test[a-z-]*):", (ROOT / "Makefile").read_text(), re.MULTILINE)
    assert sorted(targets) == sorted(TIERS)
    items = pytestconfig.stash[COLLECTED]
    assert [item.nodeid for item in items if sum(is_selected(item, tier) for tier in targets) != 1] == []


def test_the_list_of_long_runs_has_every_file_with_long_tests_and_no_other(
    pytestconfig: pytest.Config,
) -> None:
    runs = longruns.read(longruns.FILE)
    outdated = sorted(runs.keys() ^ longruns.sync_entries(runs, pytestconfig).keys())
    assert outdated == [], "run: make test-long TESTS=--collect-only"


CONFTEST = """
import longruns, pytest, tiers
def pytest_configure(config):
    config.pluginmanager.register(longruns.Recorder(config.rootpath / "table.md", {minutes}), "recorder")
@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    config.stash[tiers.COLLECTED] = items.copy()
"""
LONG_TESTS = """
import pytest
pytestmark = pytest.mark.long
def test_one(request): {body}
def test_two(): pass
"""


def run_long(root: Path, files: dict[str, tuple[int, str]], minutes: int, *options: str) -> dict[str, str]:
    """Run ``files`` (name -> year of a run of 20 minutes or 0, code of a test); return the new results."""
    (root / "tests/unit").mkdir(parents=True)
    (root / "conftest.py").write_text(CONFTEST.format(minutes=minutes))
    with (root / "table.md").open("w") as table:
        for name, (year, body) in files.items():
            (root / f"tests/unit/test_{name}.py").write_text(LONG_TESTS.format(body=body))
            table.write(f"| `unit/test_{name}.py` | {year}-01-01 | old | 20 |\n" * bool(year))
    variables = {"PYTHONPATH": str(ROOT / "tests/support"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", f"--rootdir={root}", *options]
    code = subprocess.run(command, cwd=root, env=os.environ | variables, check=False).returncode
    runs = longruns.read(root / "table.md")
    results = {name: result for name in files if (result := runs[f"unit/test_{name}.py"].result) != "old"}
    assert code == ("failed" in results.values())
    return results


def test_a_file_is_recorded_with_its_worst_outcome_and_passes_only_as_a_whole(tmp_path: Path) -> None:
    bodies = {"good": "pass", "bad": "request.addfinalizer(pytest.fail)", "skip": "pytest.skip()"}
    bodies |= {"half_good": "pass", "half_bad": "assert False"}
    files = {name: (2001, body) for name, body in bodies.items()}
    results = run_long(tmp_path, files, 1_000, "-k", "not (half_ and test_two)")
    assert results == {"good": "passed", "bad": "failed", "skip": "skipped", "half_bad": "failed"}


def test_a_file_is_recorded_if_its_tests_run_in_different_processes(tmp_path: Path) -> None:
    options = ("-p", "xdist.plugin", "--numprocesses=2")  # each process gets one of the two tests
    assert run_long(tmp_path, {"spread": (2001, "pass")}, 1_000, *options) == {"spread": "passed"}


def test_oldest_selects_the_least_recently_run_files_that_fill_the_time(tmp_path: Path) -> None:
    files = {"a": (2003, "pass"), "b": (2001, "pass"), "c": (2002, "pass"), "never": (0, "pass")}
    assert run_long(tmp_path, files, 40).keys() == {"never", "b", "c"}


def test_oldest_finishes_the_running_file_when_the_time_is_over(tmp_path: Path) -> None:
    an_hour_passes = "request.config.pluginmanager.getplugin('recorder')._started -= 3_600"
    assert run_long(tmp_path, {"a": (2001, an_hour_passes), "b": (2001, "pass")}, 40) == {"a": "passed"}


def test_plain_pytest_runs_the_quick_tier_and_imports_no_other_file() -> None:
    variables = {
        name: value for name, value in os.environ.items() if not name.startswith(("TEST_", "PYTEST_"))
    }
    command = [sys.executable, "-m", "pytest", "--collect-only", "--quiet"]
    done = subprocess.run(command, cwd=ROOT, env=variables, capture_output=True, text=True, check=True)
    assert set(re.findall(r"^tests/(\w+)/", done.stdout, re.MULTILINE)) == {"unit", "smoke"}
    (deselected,) = re.findall(r"(\d+) deselected", done.stdout)
    assert int(deselected) < 100  # only the tests in unit/ that a marker moves to another tier
