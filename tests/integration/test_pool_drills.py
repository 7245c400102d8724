"""Drills on every pool: tasks that exit their process, and large numbers of revoked tasks."""

from __future__ import annotations

import json

import everypool
import pytest
from harness import LocalCluster

pytestmark = [pytest.mark.long, pytest.mark.redeploys(everypool.SETTINGS)]


@pytest.mark.parametrize("name", ["task-exits", "many-revokes"])
def test_a_drill_loses_nothing_on_any_pool(cluster: LocalCluster, name: str) -> None:
    run = json.loads(cluster.make("drill", f"DRILL={name}", "JSON=1", "TASKS=120", "RATE=20").stdout)
    assert run["passed"]
    assert not run["outcomes"][0]["ledger"]["results_missing"]
