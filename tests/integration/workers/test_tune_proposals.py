"""`host-discover` reports host resources, and `worker-tune` proposes and applies node settings."""

from __future__ import annotations

import json
from typing import Any

import psutil
import pytest

from clusterkit.ops.operations.scaling import tune
from tests.support.harness import LocalCluster, eventually

NODES = [
    {"name": "work", "pool": "prefork", "queues": ["default", "cpu"], "concurrency": 1},
    {"name": "io", "pool": "gevent", "queues": ["io"], "concurrency": 4},
]


SETTINGS = {"worker_nodes": NODES}
pytestmark = [pytest.mark.long, pytest.mark.redeploys(SETTINGS)]


def make_json(cluster: LocalCluster, target: str, *variables: str) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(cluster.make(target, *variables, "JSON=1").stdout)
    return found


def test_discover_reports_host_resources_and_node_usage(cluster: LocalCluster) -> None:
    (host,) = make_json(cluster, "host-discover")["hosts"]
    assert host["cores"] == len(psutil.Process().cpu_affinity())
    assert 0 < host["memory_available"] <= host["memory"] <= psutil.virtual_memory().total // 2**20
    nodes = {node["name"]: node for node in host["nodes"]}
    assert (nodes["work"]["slots"], nodes["work"]["processes"]) == (1, 2)
    assert nodes["io"]["slots"] == 4
    assert all(node["memory"] > 10 for node in nodes.values())
    assert "Worker nodes" in cluster.make("host-discover").stdout


def test_tune_detects_cpu_bound_tasks(cluster: LocalCluster) -> None:
    sample = ("TASK=tasks.compute.monte_carlo_pi", "ARGS=[100000]", "N=20", "SECONDS=8")
    (found,) = make_json(cluster, "worker-tune", *sample)["proposals"]
    assert found["node"] == "work"
    # On an otherwise idle machine, the tasks use a whole core.
    assert found["share"] > 0.5 or " busy" in found["why"], found
    assert found["better_concurrency"] < tune.MAX_PER_CORE, found


def test_tune_adds_processes_for_io_bound_tasks(cluster: LocalCluster) -> None:
    sample = ("TASK=tasks.probes.sleep", 'ARGS={"seconds": 0.02}', "N=50", "SECONDS=8")
    tuned = make_json(cluster, "worker-tune", *sample, "APPLY=1")
    assert set(tuned["unknown"]) == {"io"}, tuned
    (found,) = tuned["proposals"]
    assert found["node"] == "work"
    assert found["better_concurrency"] > 1, found
    nodes = {node.name: node for node in cluster.model.worker_nodes}
    assert nodes["work"].concurrency == found["better_concurrency"]
    assert nodes["work"].prefetch_multiplier == found["better_prefetch"] == 1  # prefetch adapts at runtime
    cluster.up()

    def sizes() -> dict[str, int]:
        return {node["name"]: node["concurrency"] for node in cluster.status()["nodes"]}

    eventually(
        lambda: sizes().get("work@localhost") == found["better_concurrency"],
        what=f"work has {found['better_concurrency']} processes",
        cluster=cluster,
        every=1,
    )
