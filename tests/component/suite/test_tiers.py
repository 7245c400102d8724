"""Every test is in one tier, and the list of long tests is complete. `make test-component` collects all."""

from __future__ import annotations

import re
from collections import Counter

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
    cited = set(re.findall(r"`(test_\w+)`", (ROOT / "tests/guarantees.md").read_text(encoding="utf-8")))
    assert "test_a_killed_broker_loses_no_confirmed_task" in cited
    unchecked = (cited & functions(items)) - checked
    assert unchecked == set(), "mark each test `gate`, or `release` if it is too long for CI"


def test_the_list_of_long_runs_has_every_file_with_long_tests_and_no_other(
    pytestconfig: pytest.Config,
) -> None:
    runs = longruns.read(longruns.FILE)
    outdated = sorted(runs.keys() ^ longruns.sync_entries(runs, pytestconfig).keys())
    assert outdated == [], "run: make test-long TESTS=--collect-only"
