"""The README's first commands work: `make cluster-up` starts a cluster whose pools run tasks.

Unit tests follow in this process, so only other processes connect to the cluster: a producer patches Celery.
"""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.commands import forkserver
from tests.support.harness import (
    BIN,
    ENVIRONMENT,
    PORT_BASE,
    ROOT,
    WAIT_TIMEOUT,
    LocalCluster,
    eventually,
    new_cluster,
)

#: Pool -> the only queue of its worker node.
QUEUES = {"prefork": "default", "gevent": "io", "eventlet": "cpu"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    nodes = [
        {"name": pool, "pool": pool, "queues": [queue], "concurrency": 2} for pool, queue in QUEUES.items()
    ]
    cluster = new_cluster(f"smoke{PORT_BASE}", tmp_path_factory.mktemp("clusters"), worker_nodes=nodes)
    cluster.remove_leftovers()
    try:
        done = cluster.make("cluster-up")
        cluster.directory.with_name("printed").write_text(done.stderr + done.stdout)
        yield cluster
    finally:
        cluster.remove_leftovers()


def test_the_first_up_is_brief_and_logs_each_step(cluster: LocalCluster) -> None:
    printed = cluster.directory.with_name("printed").read_text()
    only_if_slow = re.compile(r"s\] (  waiting |App release|Packages|Start-up check|Footprint|Probe tasks)")
    lines = [line for line in printed.splitlines() if not only_if_slow.search(line)]
    assert len(lines) <= 30, printed
    assert "] Worker nodes" in printed
    assert "changed localhost: Run the worker nodes" in (cluster.home / "ansible/deployment.log").read_text()


def test_a_new_broker_starts_once_before_the_import_and_gets_its_queues_after_it(
    cluster: LocalCluster,
) -> None:
    steps = ["run epmd and the node", "import the app", "Apply the users, policies and queues"]
    log = (cluster.home / "ansible/deployment.log").read_text()
    assert re.findall(rf"(?:ok|changed) +localhost: .*({'|'.join(steps)})", log) == steps


def healthy_nodes(cluster: LocalCluster) -> Any:
    def nodes_if_healthy() -> Any:
        command = [str(BIN / "clusterkit"), "cluster", "status", "--json", f"--cluster={cluster.directory}"]
        variables = forkserver.environment(ENVIRONMENT)
        done = subprocess.run(command, cwd=ROOT, env=variables, capture_output=True, check=False)
        return done.returncode == 0 and json.loads(done.stdout)["nodes"]

    return eventually(nodes_if_healthy, what="the cluster is healthy", cluster=cluster)


def test_the_cluster_is_healthy_with_a_node_of_each_pool(cluster: LocalCluster) -> None:
    nodes = healthy_nodes(cluster)
    assert {node["pool"]: node["queues"] for node in nodes} == {
        pool: [queue] for pool, queue in QUEUES.items()
    }


@pytest.mark.parametrize("pool", QUEUES)
def test_submit_prints_the_result_from_the_pool(cluster: LocalCluster, pool: str) -> None:
    task = ("TASK=tasks.hello.add", "ARGS=[1, 2]", f"QUEUE={QUEUES[pool]}", f"TIMEOUT={WAIT_TIMEOUT}")
    assert cluster.make("submit", *task).stdout.strip() == "3"


@pytest.mark.long
@pytest.mark.release
def test_pool_overrides_every_node_until_a_plain_up(cluster: LocalCluster) -> None:
    def pools(table: str) -> dict[str, str]:
        return dict(re.findall(r"(?m)^(\w+)@localhost +(\w+)", table))

    done = cluster.make("cluster-up", "POOL=threads")
    assert "--pool threads overrides every node's pool" in done.stderr
    assert pools(done.stdout) == dict.fromkeys(QUEUES, "threads")
    assert {node["pool"] for node in healthy_nodes(cluster) if not node["retiring"]} == {"threads"}
    task = ("TASK=tasks.hello.add", "ARGS=[1, 2]", f"TIMEOUT={WAIT_TIMEOUT}")
    assert cluster.make("submit", *task).stdout.strip() == "3"
    done = cluster.make("cluster-up")
    assert "--pool" not in done.stderr
    assert pools(done.stdout) == {pool: pool for pool in QUEUES}
    assert {node["pool"] for node in healthy_nodes(cluster) if not node["retiring"]} == set(QUEUES)
