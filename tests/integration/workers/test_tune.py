"""`worker-tune` on the default cluster. `test_tune_proposals.py` has the long tests of what it proposes."""

from __future__ import annotations

import json
from typing import Any

from clusterkit.ops.operations.scaling import tune
from tests.support.harness import LocalCluster, eventually

SLEEP = 0.02


def test_measures_sample_tasks_and_writes_the_proposal_to_the_inventory(cluster: LocalCluster) -> None:
    sample = ("TASK=tasks.probes.sleep", f"ARGS=[{SLEEP}]", "N=20", "SECONDS=4")

    def proposals() -> list[dict[str, Any]]:
        """Return no proposal if a busy machine finished too few tasks in the measured interval."""
        done = cluster.make("worker-tune", *sample, "APPLY=1", "JSON=1")
        found: list[dict[str, Any]] = json.loads(done.stdout)["proposals"]
        return found

    try:
        (found,) = eventually(proposals, what="enough tasks were measured", cluster=cluster)
        node = next(node for node in cluster.model.worker_nodes if node.name == "default")
    finally:
        cluster.settings()
    assert (found["node"], found["pool"], found["concurrency"]) == ("default", "prefork", 2)
    assert found["tasks"] >= tune.MIN_TASKS
    assert found["mean"] >= SLEEP
    assert found["share"] < 1, "sleeping tasks do not use a whole core"
    assert node.concurrency == found["better_concurrency"]
    assert node.prefetch_multiplier == found["better_prefetch"]


def test_proposes_nothing_without_tasks(cluster: LocalCluster) -> None:
    idle = cluster.make("worker-tune", "SECONDS=1").stdout
    assert "are too few" in idle


def test_refuses_an_unknown_task_and_invalid_arguments(cluster: LocalCluster) -> None:
    refused = cluster.make("worker-tune", "TASK=tasks.probes.slep", "ARGS=[1]", code=10)
    assert "did you mean tasks.probes.sleep" in refused.stderr
    refused = cluster.make("worker-tune", "TASK=tasks.probes.sleep", "ARGS=1", code=2)
    assert "neither a list nor an object" in refused.stderr
