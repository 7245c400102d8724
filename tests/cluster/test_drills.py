"""Drills on lab hosts lose no task: a network partition and a full disk."""

from __future__ import annotations

import pytest

from tests.support.lab.labcluster import LabCluster


def test_a_partitioned_broker_loses_no_task(cluster: LabCluster) -> None:
    cluster.healthy()
    cluster.drill("broker-partition")


@pytest.mark.long
def test_full_broker_disk_loses_no_task_and_all_replicas_recover(cluster: LabCluster) -> None:
    cluster.healthy()
    cluster.drill("broker-disk-full")
    cluster.healthy()
    broker = cluster.broker()
    assert {len(queue.members) for queue in broker.queues().values() if queue.type == "quorum"} == {3}
    assert "clusterkit-drill" not in cluster.on("h1", "findmnt")
