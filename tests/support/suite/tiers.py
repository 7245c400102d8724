"""The test tiers, each named after the make target that runs it. tests/README.md describes them.

pyproject.toml loads this module as a plugin, so that plain `pytest` runs what `make test` runs.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

import pytest

GATE: Final = ("test", "test-component", "test-integration", "test-hosts")
TIERS: Final = (*GATE, "test-long")
#: The targets that run long tests. `test-release` runs a selection of them.
LONG_TARGETS: Final = ("test-long", "test-release")
#: Every collected test, including the deselected ones.
COLLECTED: Final = pytest.StashKey[list[pytest.Item]]()

_TESTS: Final = Path(__file__).resolve().parents[2]
_FOLDERS: Final = {
    "unit": "test",
    "smoke": "test",
    "component": "test-component",
    "integration": "test-integration",
    "cluster": "test-hosts",
    "compose": "test-hosts",
    "pytest_celery": "test-hosts",
}
#: The tests in these folders are expensive, so they are in the long tier unless the gate needs them.
_LONG_BY_DEFAULT: Final = ("integration", "cluster")
#: Number of processes for a whole tier. Live tests wait for much of their time, so three keep two cores busy.
#: Each further process costs the time of another collection.
PROCESSES: Final = {"test-component": 3, "test-integration": 3, "test-hosts": 1} | dict.fromkeys(
    ("test", *LONG_TARGETS), 2
)


def pytest_load_initial_conftests(early_config: pytest.Config, args: list[str]) -> None:
    """Choose the tier and its options. Paths on the command line select tests from any tier.

    This runs before tests/conftest.py imports the harness, which reads the variables that are set here.
    """
    paths = [Path(word.partition("::")[0]) for word in early_config.known_args_namespace.file_or_dir]
    tier = current() or "test"
    if paths and tier not in LONG_TARGETS:
        tier = ""
    os.environ["TEST_TIER"] = tier
    if tier in PROCESSES:
        args.insert(0, f"--numprocesses={PROCESSES[tier]}")
    if tier in GATE:
        # Once a test has broken a cluster, the later ones would time out and bury the first failure.
        args.insert(0, f"--maxfail={os.environ.get('TEST_MAXFAIL', '5')}")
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
        raise pytest.UsageError(
            f"{item.nodeid} is in no tier: add its folder to tests/support/suite/tiers.py"
        )
    if item.get_closest_marker("long"):
        return "test-long"
    if folder in _LONG_BY_DEFAULT and not item.get_closest_marker("gate"):
        return "test-long"
    # A unit test that needs the shared RabbitMQ tests a component, and would slow down every commit's run.
    needs_broker = folder == "unit" and "live" in getattr(item, "fixturenames", ())
    return "test-component" if needs_broker or item.get_closest_marker("component") else _FOLDERS[folder]


def select(items: list[pytest.Item], target: str) -> list[pytest.Item]:
    """Return the tests that a make target runs. Without a target, that is all but those marked `long`."""
    if not target:
        return [item for item in items if not item.get_closest_marker("long")]
    if target != "test-release":
        return [item for item in items if tier_of(item) == target]
    return [item for item in items if item.get_closest_marker("release")]
