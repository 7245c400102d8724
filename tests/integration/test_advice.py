"""The commands that `clusterkit cluster status` suggests fix the problems that it reports."""

from __future__ import annotations

import subprocess

import pytest
from harness import LocalCluster

from clusterkit.ops.config.topology import EXCHANGE
from clusterkit.ops.queues import transport

pytestmark = pytest.mark.long


def test_up_restores_stopped_services_and_deleted_definitions(cluster: LocalCluster) -> None:
    supervisorctl = str(cluster.home / "bin" / "supervisorctl")
    subprocess.run([supervisorctl, "stop", "scheduler"], check=True, capture_output=True)
    with transport.connected(cluster.model) as connection, connection.channel() as channel:
        channel.exchange_delete(EXCHANGE)
    cluster.administrator().remove_policy("io")
    problems = cluster.status()["problems"]
    for what in ("service scheduler on localhost: stopped", f"exchange {EXCHANGE}", "policy io"):
        assert [problem for problem in problems if what in problem and "clusterkit cluster up" in problem], (
            what
        )
    cluster.apply_advice("is not declared")
    cluster.healthy()


def test_suggested_command_restores_a_drained_host(cluster: LocalCluster) -> None:
    cluster.make("host-drain", "HOST=localhost", "FORCE=1")
    cluster.apply_advice("queue default has no consumer")
    cluster.healthy()
