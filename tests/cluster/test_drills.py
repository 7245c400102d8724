"""Drills on hosts: a host without power, a killed broker, a partition; nothing is lost."""

from __future__ import annotations

import pytest
from labcluster import LabCluster


@pytest.mark.parametrize(
    "fault", ["worker-host-off", pytest.param("broker-killed", marks=pytest.mark.long), "broker-partition"]
)
def test_a_drill_loses_nothing(cluster: LabCluster, fault: str) -> None:
    cluster.healthy()
    ledger = cluster.drill(fault)
    if fault == "worker-host-off":  # half-open: the broker goes on giving it tasks until it is back
        assert ledger["delays"]["during"]["longest"] > 5


@pytest.mark.long
def test_a_full_broker_disk_loses_nothing_and_every_replica_is_back(cluster: LabCluster) -> None:
    cluster.healthy()
    cluster.drill("broker-disk-full")
    cluster.healthy()
    with cluster.broker() as broker:
        assert {len(queue.members) for queue in broker.queues().values() if queue.type == "quorum"} == {3}
    assert "clusterkit-drill" not in cluster.on("h1", "findmnt")
