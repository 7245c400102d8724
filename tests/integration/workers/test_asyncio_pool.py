"""A deployed node with `pool: asyncio`, which runs the async task of the example app."""

from __future__ import annotations

import json
from typing import Any

import psutil
import pytest
import yaml
from celery import Celery

from tests.support.harness import LocalCluster, eventually
from tests.support.lab.labcluster import MEASUREMENTS

COUNT = 1_000
IO = {"name": "io", "pool": "asyncio", "queues": ["io"], "concurrency": COUNT}
CPU = {"name": "cpu", "queues": ["cpu", "default"], "concurrency": 1}
SETTINGS: dict[str, Any] = {"celery_app": "tasks.aio:app", "worker_nodes": [CPU, IO]}
pytestmark = [pytest.mark.long, pytest.mark.redeploys(SETTINGS)]


def send(app: Celery, seconds: float) -> list[str]:
    return [app.send_task("tasks.aio.sleep", [seconds]).id for _ in range(COUNT)]


def results(app: Celery, ids: list[str]) -> list[dict[str, Any]]:
    """Wait until all these tasks have a result, and return the results."""
    keys = [app.backend.get_key_for_task(task_id) for task_id in ids]
    eventually(lambda: all(app.backend.mget(keys)), what="all tasks have a result", every=2)
    return [json.loads(encoded) for encoded in app.backend.mget(keys)]


def test_killing_the_node_loses_none_of_its_running_tasks(cluster: LocalCluster, app: Celery) -> None:
    def running() -> int:
        return int(next(node for node in cluster.status()["nodes"] if node["pool"] == "asyncio")["running"])

    ids = send(app, 30)
    eventually(lambda: running() == COUNT, what="all tasks run at once", cluster=cluster)
    psutil.Process(cluster.pid_of("worker-io")).kill()
    assert {result["status"] for result in results(app, ids)} == {"SUCCESS"}
    cluster.healthy()


def test_the_drill_loses_no_task(cluster: LocalCluster) -> None:
    run = json.loads(cluster.make("drill", "DRILL=asyncio-killed", "JSON=1", "TASKS=200", "RATE=40").stdout)
    assert run["passed"]
    MEASUREMENTS.append(f"asyncio-killed: {run['outcomes'][0]['ledger']}")


def test_up_refuses_async_tasks_on_gevent(cluster: LocalCluster) -> None:
    before, inventory = cluster.running(), cluster.variables.read_text()
    green = {"worker_nodes": [CPU, IO | {"pool": "gevent"}]}
    cluster.variables.write_text(yaml.safe_dump(yaml.safe_load(inventory) | green))
    try:
        refused = cluster.make("cluster-up", code=8).stderr
    finally:
        cluster.variables.write_text(inventory)
    assert "tasks.aio.sleep: queue io, worker node io (gevent)" in refused
    assert cluster.running() == before
