"""Changing a node's `pool` in the inventory restarts only that node."""

from __future__ import annotations

import json
from typing import Any

import pytest
from celery import Celery, group

from tests.support.harness import WAIT_TIMEOUT, LocalCluster

#: Pool -> the configured concurrency and the expected number of slots. The `everypool` cluster covers the
#: other pools.
SLOTS: dict[str, tuple[int, int]] = {"gevent": (50, 50), "threads": (8, 8)}
CHANGED = {"io": "gevent", "cpu": "threads"}


def nodes(pools: dict[str, str]) -> list[dict[str, Any]]:
    usual: dict[str, dict[str, Any]] = {
        name: {"name": name, "pool": "prefork", "queues": [name], "concurrency": size}
        for name, size in (("cpu", "auto"), ("io", 4), ("default", 2))
    }
    changed = {name: {"pool": pool, "concurrency": SLOTS[pool][0]} for name, pool in pools.items()}
    return [node | changed.get(name, {}) for name, node in usual.items()]


# The first gevent node would add gevent to the release, and so replace every node.
SETTINGS = {"worker_nodes": nodes({"cpu": "gevent"}), "log_format": "json"}
pytestmark = [pytest.mark.long, pytest.mark.redeploys(SETTINGS)]


def test_changing_a_pool_restarts_only_that_node(cluster: LocalCluster, app: Celery) -> None:
    before = cluster.pids()
    cluster.settings(**{**SETTINGS, "worker_nodes": nodes(CHANGED)})
    cluster.up()
    after = cluster.pids()
    assert {name for name in before if before[name] != after.get(name)} == {
        f"worker-{name}" for name in CHANGED
    }
    found = {node["name"]: node for node in cluster.healthy()["nodes"]}
    for name, pool in CHANGED.items():
        node = found[f"{name}@localhost"]
        assert (node["pool"], node["concurrency"], node["problem"]) == (pool, SLOTS[pool][1], "")
        tasks = group(app.signature("tasks.probes.sleep", [0.05], queue=name) for _ in range(10))
        assert len(tasks.apply_async().get(timeout=WAIT_TIMEOUT)) == 10


def test_every_pool_logs_json_lines_with_the_task_id(cluster: LocalCluster, app: Celery) -> None:
    for name in (*CHANGED, "default"):
        sent = app.send_task("tasks.probes.echo", [name], queue=name)
        assert sent.get(timeout=WAIT_TIMEOUT) == name
        log = cluster.home / "log" / f"{cluster.running_slot(f'worker-{name}')}.log"
        lines = log.read_text(encoding="utf-8").splitlines()
        entries = [json.loads(line) for line in lines if line.startswith('{"time"')]
        about = [entry for entry in entries if entry.get("task_id") == sent.id]
        assert about, "\n".join(lines[-20:])
        assert {(entry["task"], entry["service"]) for entry in about} == {("tasks.probes.echo", name)}
