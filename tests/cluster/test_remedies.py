"""The command that `clusterkit status --json` gives for a problem of several hosts ends that problem."""

from __future__ import annotations

import pytest

from tests.support.clusters.remedies import follow
from tests.support.lab.labcluster import LabCluster
from tests.support.lab.remedies import FAULTS


@pytest.mark.long
@pytest.mark.parametrize("name", FAULTS)
def test_the_remedy_of_the_first_finding_restores_health(cluster: LabCluster, name: str) -> None:
    follow(cluster, name, FAULTS[name])
