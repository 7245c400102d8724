"""The command that `clusterkit status --json` gives for a problem ends that problem."""

from __future__ import annotations

import pytest

from tests.support.clusters.remedies import FAULTS, follow
from tests.support.harness import LocalCluster


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.gate if name == "policy-differs" else pytest.mark.long)
        for name in FAULTS
    ],
)
def test_the_remedy_of_the_first_finding_restores_health(cluster: LocalCluster, name: str) -> None:
    try:
        follow(cluster, name, FAULTS[name])
    except BaseException:
        cluster.up()  # for the next case
        raise
