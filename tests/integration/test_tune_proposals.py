"""What the hosts have is found, and what the worker nodes should have is measured and written."""

from __future__ import annotations

import json
from typing import Any

import psutil
import pytest
from harness import LocalCluster, eventually

from clusterkit.ops.operations import tune

pytestmark = pytest.mark.long
NODES = [
    {"name": "work", "pool": "prefork", "queues": ["default", "cpu"], "concurrency": 1},
    {"name": "io", "pool": "gevent", "queues": ["io"], "concurrency": 4},
]


SETTINGS = {"worker_nodes": NODES}


def said(cluster: LocalCluster, target: str, *variables: str) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(cluster.make(target, *variables, "JSON=1").stdout)
    return found


def test_the_host_and_what_its_worker_nodes_use_are_found(cluster: LocalCluster) -> None:
    (host,) = said(cluster, "cluster-discover")["hosts"]
    assert host["cores"] == len(psutil.Process().cpu_affinity())
    assert 0 < host["memory_available"] <= host["memory"] <= psutil.virtual_memory().total // 2**20
    nodes = {node["name"]: node for node in host["nodes"]}
    assert (nodes["work"]["slots"], nodes["work"]["processes"]) == (1, 2)
    assert nodes["io"]["slots"] == 4
    assert all(node["memory"] > 10 for node in nodes.values())
    assert "Worker nodes" in cluster.make("cluster-discover").stdout


def test_tasks_that_compute_are_recognised(cluster: LocalCluster) -> None:
    sample = ("TASK=tasks.compute.monte_carlo_pi", "ARGS=[100000]", "N=20", "SECONDS=8")
    (found,) = said(cluster, "cluster-tune", *sample)["proposals"]
    assert found["node"] == "work"
    # All of a core, on a machine that does nothing else.
    assert found["share"] > 0.5 or "all busy" in found["why"], found
    assert found["better_concurrency"] < tune.MAX_PER_CORE, found


def test_a_node_whose_tasks_wait_gets_more_processes(cluster: LocalCluster) -> None:
    sample = ("TASK=tasks.probes.sleep", 'ARGS={"seconds": 0.02}', "N=50", "SECONDS=8")
    tuned = said(cluster, "cluster-tune", *sample, "APPLY=1")
    assert set(tuned["unknown"]) == {"io"}, tuned
    (found,) = tuned["proposals"]
    assert found["node"] == "work"
    assert found["better_concurrency"] > 1, found
    nodes = {node.name: node for node in cluster.model.worker_nodes}
    assert nodes["work"].concurrency == found["better_concurrency"]
    assert nodes["work"].prefetch_multiplier == found["better_prefetch"] == 1  # it finds that itself
    cluster.up()

    def sizes() -> dict[str, int]:
        return {node["name"]: node["concurrency"] for node in cluster.status()["nodes"]}

    eventually(
        lambda: sizes().get("work@localhost") == found["better_concurrency"],
        what=f"work has {found['better_concurrency']} processes",
        cluster=cluster,
        every=1,
    )
