"""Drills on a cluster with every pool."""

from __future__ import annotations

import json

import pytest

from tests.support.clusters import everypool
from tests.support.harness import LocalCluster

pytestmark = pytest.mark.redeploys(everypool.SETTINGS)


@pytest.mark.long
@pytest.mark.parametrize("name", ["task-exits", "many-revokes"])
def test_a_drill_loses_nothing_on_any_pool(cluster: LocalCluster, name: str) -> None:
    run = json.loads(cluster.make("drill", f"DRILL={name}", "JSON=1", "TASKS=120", "RATE=20").stdout)
    assert run["passed"]
    assert not run["outcomes"][0]["ledger"]["results_missing"]


@pytest.mark.core
@pytest.mark.parametrize("name", ["worker-killed", "broker-killed", "store-killed"])
def test_a_killed_service_loses_no_task(cluster: LocalCluster, name: str) -> None:
    run = json.loads(cluster.make("drill", f"DRILL={name}", "JSON=1", "TASKS=60", "RATE=10", "SEED=1").stdout)
    (outcome,) = run["outcomes"]
    assert run["passed"]
    assert outcome["ledger"]["confirmed"]
    assert not outcome["ledger"]["lost"]
