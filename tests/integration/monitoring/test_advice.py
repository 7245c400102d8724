"""The commands that `clusterkit status` suggests fix the problems that it reports."""

from __future__ import annotations

import subprocess

import pytest

from clusterkit.ops.config.topology import EXCHANGE
from clusterkit.ops.queues import transport
from clusterkit.ops.remote import replies
from clusterkit.runtime import client
from clusterkit.runtime.contract.queues import REVOKES
from tests.support.harness import PIDBOX, WAIT_TIMEOUT, LocalCluster, eventually

NO_REVOKES = "revokes from producers do not reach"


def test_restart_repairs_a_node_that_receives_no_revokes(cluster: LocalCluster) -> None:
    def find_node() -> str:
        return next((name for name in replies.listeners(cluster.model) if name.startswith("io")), "")

    node = eventually(find_node, what="the node listens", cluster=cluster)
    with transport.connected(cluster.model) as connection, connection.channel() as channel:
        channel.queue_unbind(node + PIDBOX, EXCHANGE, REVOKES)
    cluster.make("queue-pause", "QUEUE=io", "REASON=a test")
    revoker = client.connect(path=cluster.home / "revoker.json", timeout=WAIT_TIMEOUT)
    revoked, kept = (revoker.send_task("tasks.probes.echo", ["ran"], queue="io") for _ in range(2))
    try:
        revoked.revoke()
        cluster.apply_advice(f"{NO_REVOKES} io@localhost:")
    finally:
        cluster.make("queue-resume", "QUEUE=io")
    assert kept.get(timeout=WAIT_TIMEOUT) == "ran"
    cluster.healthy()
    assert revoked.state == "REVOKED"


@pytest.mark.long
def test_up_restores_stopped_services_and_deleted_definitions(cluster: LocalCluster) -> None:
    supervisorctl = str(cluster.home / "bin" / "supervisorctl")
    subprocess.run([supervisorctl, "stop", "scheduler"], check=True, capture_output=True)
    with transport.connected(cluster.model) as connection, connection.channel() as channel:
        channel.exchange_delete(EXCHANGE)
    cluster.administrator().remove_policy("io")
    problems = cluster.status()["problems"]
    for what in ("service scheduler on localhost: stopped", f"exchange {EXCHANGE}", "policy io"):
        assert [problem for problem in problems if what in problem and "clusterkit up" in problem], what
    cluster.apply_advice("is not declared")
    cluster.apply_advice(NO_REVOKES)
    cluster.healthy()
