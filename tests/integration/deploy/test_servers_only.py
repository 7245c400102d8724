"""A cluster of servers alone: the worker node and the scheduler are external, and no host has the app."""

from __future__ import annotations

import contextlib
import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest
import yaml

from clusterkit.ops.config import urls
from clusterkit.ops.health import checks, probes
from clusterkit.ops.inventory.model import Cluster
from clusterkit.ops.remote import session
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime import client
from tests.support.clusters import load
from tests.support.harness import ENVIRONMENT, PORT_BASE, WAIT_TIMEOUT, LocalCluster, eventually, new_cluster

pytestmark = pytest.mark.alone
HOST = {"hosts": {"localhost": {"ansible_connection": "local", "ansible_python_interpreter": sys.executable}}}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    cluster = new_cluster("servers", tmp_path_factory.mktemp("clusters"))
    (cluster.directory / "hosts.yml").write_text(
        json.dumps(dict.fromkeys(("brokers", "results", "monitors"), HOST))
    )
    settings = {
        "celery_app": "ledger.app:app",
        "service_backend": "supervisor",
        "port_base": PORT_BASE + 1_000,
        "queues": {"default": {}},
        "worker_nodes": [{"name": "web", "external": True, "concurrency": 1}],
        "external_scheduler": True,
        "producers": [{"name": "shop"}],
    }
    cluster.variables.write_text(yaml.safe_dump(settings))
    cluster.remove_leftovers()
    try:
        assert "clusterkit worker export web DIR" in cluster.make("cluster-up").stdout
        yield cluster
    finally:
        cluster.make("cluster-destroy", "YES=1")


@contextlib.contextmanager
def running(cluster: LocalCluster, node: str, folder: Path) -> Iterator[None]:
    cluster.make("worker-export", f"NODE={node}", f"OUT={folder / node}")
    command = [sys.executable, "-c", "from clusterkit.runtime.services.command import main; main()"]
    variables = {**ENVIRONMENT, "CLUSTERKIT_CONFIG": str(folder / node)}
    with subprocess.Popen(command, cwd=load.SOURCE, env=variables) as process:
        try:
            yield
        finally:
            process.terminate()


def outdated(model: Cluster) -> list[str]:
    """Return the replicas whose export differs from ``model``, according to the status."""
    return re.findall(r"of (\S+) differ from the inventory", str(checks.status_of(model).remarks))


def test_servers_alone_run_the_tasks_of_external_nodes(cluster: LocalCluster, tmp_path: Path) -> None:
    missing = ["worker node web@*: has no replica", "queue default has no consumer", "no scheduler is active"]

    def reports_the_missing() -> bool:
        found = [line.removeprefix("  - ") for line in "\n".join(cluster.status()["problems"]).splitlines()]
        return len(found) == len(missing) and all(map(str.startswith, found, missing, strict=True))

    eventually(reports_the_missing, what="the status misses the nodes, and nothing else", cluster=cluster)
    for refused in ("cluster-release", "cluster-rollback"):
        assert "all of its nodes are external" in cluster.make(refused, code=2).stderr
    with running(cluster, "web", tmp_path), running(cluster, "scheduler", tmp_path):
        [node] = cluster.healthy()["nodes"]
        assert node["name"].startswith("web@")
        assert cluster.make("submit", "TASK=ledger.app.spare").stdout == '"one"\n'
        cluster.make("producer-export", "NAME=shop", f"OUT={tmp_path / 'shop'}")
        shop = client.connect(path=tmp_path / "shop" / "cluster.json", timeout=WAIT_TIMEOUT)
        assert client.wait(shop.send_task("ledger.app.spare"), timeout=WAIT_TIMEOUT) == "one"
        url = f"{urls.pages(cluster.model)['flower']}workers?json=1"
        login = ("admin", secrets.of(cluster.model).flower["admin"])
        eventually(
            lambda: node["name"] in httpx.get(url, auth=login, timeout=WAIT_TIMEOUT, trust_env=False).text,
            what="Flower shows the replica",
        )
        assert node["name"] in cluster.make("cluster-status", "PROBE=1").stdout
        operator, unnamed = session.operator_app(cluster.model), cluster.model.absent(())
        assert probes.probe(operator, cluster.model, deadline=WAIT_TIMEOUT, nodes=unnamed).complete
        assert "not in the inventory" not in cluster.make("cluster-doctor").stdout
        assert cluster.plan(differs=False) == set()
        assert cluster.up()["changes"] == 0
        assert outdated(cluster.model) == []
        changed = cluster.model.model_copy(update={"environment": {"MODE": "new"}})
        eventually(
            lambda: outdated(changed) == [node["name"], "scheduler"], what="both are outdated", every=1
        )
