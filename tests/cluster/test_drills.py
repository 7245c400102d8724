"""Drills on lab hosts lose no task: killed broker, network partition, full disk."""

from __future__ import annotations

import pytest

from tests.support.lab.labcluster import LabCluster


@pytest.mark.parametrize("fault", [pytest.param("broker-killed", marks=pytest.mark.long), "broker-partition"])
def test_drill_loses_no_task(cluster: LabCluster, fault: str) -> None:
    cluster.healthy()
    cluster.drill(fault)


@pytest.mark.long
def test_full_broker_disk_loses_no_task_and_all_replicas_recover(cluster: LabCluster) -> None:
    cluster.healthy()
    cluster.drill("broker-disk-full")
    cluster.healthy()
    broker = cluster.broker()
    assert {len(queue.members) for queue in broker.queues().values() if queue.type == "quorum"} == {3}
    assert "clusterkit-drill" not in cluster.on("h1", "findmnt")
