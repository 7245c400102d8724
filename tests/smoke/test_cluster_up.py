"""The README's first commands work: `make cluster-up` starts a cluster whose pools run tasks."""

from __future__ import annotations

import re
from collections.abc import Iterator

import processstate
import pytest
from harness import PORT_BASE, WAIT_TIMEOUT, LocalCluster, new_cluster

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
        with processstate.restored():  # unit tests follow in this process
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


def test_the_cluster_is_healthy_with_a_node_of_each_pool(cluster: LocalCluster) -> None:
    nodes = cluster.healthy()["nodes"]
    assert {node["pool"]: node["queues"] for node in nodes} == {
        pool: [queue] for pool, queue in QUEUES.items()
    }


@pytest.mark.parametrize("pool", QUEUES)
def test_a_task_runs_on_the_pool(cluster: LocalCluster, pool: str) -> None:
    result = cluster.producer().send_task("tasks.hello.add", [1, 2], queue=QUEUES[pool])
    assert result.get(timeout=WAIT_TIMEOUT) == 3


def test_submit_prints_the_result(cluster: LocalCluster) -> None:
    assert cluster.make("submit", "TASK=tasks.hello.add", "ARGS=[1, 2]").stdout.strip() == "3"
