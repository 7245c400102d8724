"""The test tiers, each named after the make target that runs it. tests/README.md describes them.

pyproject.toml loads this module as a plugin, so that plain `pytest` runs what `make test` runs.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

import pytest

TIERS: Final = ("test", "test-integration", "test-hosts", "test-long")
#: Every collected test, including the deselected ones.
COLLECTED: Final = pytest.StashKey[list[pytest.Item]]()

_TESTS: Final = Path(__file__).resolve().parents[1]
_FOLDERS: Final = {
    "unit": "test",
    "smoke": "test",
    "component": "test-integration",
    "integration": "test-integration",
    "cluster": "test-hosts",
    "compose": "test-hosts",
    "pytest_celery": "test-hosts",
}
#: A marker overrides the folder. The first one that a test has decides.
_MARKERS: Final = {"long": "test-long", "integration": "test-integration"}
#: Number of processes for a whole tier. Live tests wait for much of their time, so three keep two cores busy.
_PROCESSES: Final = {"test": 3, "test-integration": 3, "test-hosts": 1}


def pytest_load_initial_conftests(early_config: pytest.Config, args: list[str]) -> None:
    """Choose the tier and its options. Paths on the command line select tests from any tier but the long one.

    This runs before tests/conftest.py imports the harness, which reads the variables that are set here.
    """
    paths = [Path(word.partition("::")[0]) for word in early_config.known_args_namespace.file_or_dir]
    tier = current() or "test"
    if paths and tier != "test-long":
        tier = ""
    os.environ["TEST_TIER"] = tier
    if tier in _PROCESSES:
        # Once a test has broken a cluster, the later ones would time out and bury the first failure.
        args[:0] = [f"--numprocesses={_PROCESSES[tier]}", f"--maxfail={os.environ.get('TEST_MAXFAIL', '5')}"]
    if tier == "test" or (not tier and {tier_of_path(path) for path in paths} == {"test"}):
        os.environ.setdefault("TEST_WAIT_TIMEOUT", "60")


def current() -> str:
    """Return the tier that is running, or "" if the command line names the tests."""
    return os.environ.get("TEST_TIER", "")


def tier_of_path(path: Path) -> str:
    """Return the tier of the folder that contains ``path``, or "" if there is none."""
    for folder, tier in _FOLDERS.items():
        if path.resolve().is_relative_to(_TESTS / folder):
            return tier
    return ""


def tier_of(item: pytest.Item) -> str:
    """Return the tier of a test.

    Raises:
        pytest.UsageError: the test's folder belongs to no tier.
    """
    folder = item.nodeid.split("/")[1]
    if folder not in _FOLDERS:
        raise pytest.UsageError(f"{item.nodeid} is in no tier: add its folder to tests/support/tiers.py")
    return next((tier for name, tier in _MARKERS.items() if item.get_closest_marker(name)), _FOLDERS[folder])


def is_selected(item: pytest.Item, tier: str) -> bool:
    """Return whether a run of ``tier`` includes a test. Without a tier, all but the long tests run."""
    return tier_of(item) == tier if tier else tier_of(item) != "test-long"
