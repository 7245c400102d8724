"""A pause while the store is down, and during releases. The `ledger` app records every start of a task."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
from celery import Celery

from clusterkit.ops.operations import pause
from clusterkit.ops.queues import transport
from clusterkit.ops.remote import session
from tests.support.clusters.load import SOURCE, Load
from tests.support.harness import WAIT_TIMEOUT, LocalCluster, eventually
from tests.support.lab.labcluster import MEASUREMENTS

pytestmark = [pytest.mark.long, pytest.mark.redeploys()]
NODES: list[dict[str, Any]] = [
    {"name": "both", "queues": ["default", "work"], "concurrency": 2, "prefetch_multiplier": 8},
    {"name": "only", "queues": ["work"], "pool": "threads", "concurrency": 2, "prefetch_multiplier": 4},
]
DELIVERY_LIMIT = 2


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return Path(shutil.copytree(SOURCE, tmp_path_factory.mktemp("ledger") / "source"))


def settings(source: Path) -> dict[str, Any]:
    return {
        "app_source": str(source),
        "celery_app": "ledger.app:app",
        "queues": {"default": {}, "work": {"delivery_limit": DELIVERY_LIMIT}},
        "worker_nodes": NODES,
        "canary": {"seconds": 10},
    }


@pytest.fixture(scope="module")
def cluster(shared: LocalCluster, source: Path) -> LocalCluster:
    shared.ensure_deployed(**settings(source))
    return shared


def pause_until_idle(cluster: LocalCluster) -> None:
    """Pause the queue, and wait for its running tasks."""

    def is_idle() -> bool:
        outcome = pause.pause(cluster.model, "work", "a test", print, WAIT_TIMEOUT)
        outcome.raise_if_unconfirmed(cluster.model)
        return not any(node.running for node in outcome.nodes)

    eventually(is_idle, what="the running tasks finish", cluster=cluster)


def used_deliveries(cluster: LocalCluster) -> list[int]:
    """Return each waiting message's ``x-delivery-count``. Looking at the messages uses one delivery."""
    with transport.connected(cluster.model) as connection, connection.channel() as channel:
        messages = list(iter(lambda: channel.basic_get("work"), None))
    return [message.headers.get("x-delivery-count", 0) for message in messages]


def test_a_node_consumes_nothing_until_it_can_read_the_pauses(cluster: LocalCluster) -> None:
    operator: Celery = session.operator_app(cluster.model)
    load, slot = Load(cluster, queue="work"), cluster.running_slot("worker-only")
    pause_until_idle(cluster)
    load.send(0)
    with cluster.without("valkey"):
        with cluster.without(slot):
            pass
        name = f"{slot.removeprefix('worker-')}@localhost"
        stats = eventually(operator.control.inspect([name], limit=1).stats, what="the node is up")
        assert not stats[name]["clusterkit_pauses"]["known"]
        assert cluster.waiting("work") == 1
    pause_until_idle(cluster)
    assert used_deliveries(cluster) == [0]
    with cluster.without(slot):
        failed = cluster.make("queue-resume", "QUEUE=work", "TIMEOUT=1", code=7)
        assert "only@localhost does not answer" in failed.stderr.replace(name, "only@localhost")
    eventually(load.done, what="the task runs", cluster=cluster)
    cluster.healthy()


def test_the_drill_rolls_a_release_out_and_back_during_a_pause(cluster: LocalCluster) -> None:
    run = cluster.make("drill", "DRILL=queues-paused", "JSON=1", "TASKS=30", "RATE=2", "SEED=1")
    (outcome,) = json.loads(run.stdout)["outcomes"]
    ledger = outcome["ledger"]
    assert ledger["confirmed"] == ledger["sent"] >= 30
    assert (ledger["lost"], ledger["results_missing"]) == ([], 0)
    MEASUREMENTS.append(f"drill queues-paused: {ledger['confirmed']} confirmed, 0 lost")


def test_a_release_that_cannot_pause_is_refused_or_named(cluster: LocalCluster, source: Path) -> None:
    untested = ["celery==5.4.0", "kombu==5.4.2", "redis==5.2.1"]
    cluster.variables.write_text(f"{cluster.variables.read_text()}dependency_overrides: {untested}\n")
    cluster.deployed = ""
    assert "error untested-celery" in cluster.make("cluster-release", code=8).stderr
    cluster.variables.write_text(f"{cluster.variables.read_text()}accepted_findings: [untested-celery]\n")
    pause_until_idle(cluster)
    assert "cannot pause a queue" in cluster.make("cluster-release", code=8).stderr
    cluster.make("queue-resume", "QUEUE=work")
    cluster.make("cluster-release")
    try:
        failed = cluster.make("queue-pause", "QUEUE=work", "REASON=a test", code=7)
        assert "@localhost cannot pause a queue" in failed.stderr
        assert any("queue work is paused, but" in problem for problem in cluster.status()["problems"])
    finally:
        cluster.make("queue-resume", "QUEUE=work")
