"""The checks of a deployment do not pass a server or scheduler that does not answer."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
from rich.console import Console

from clusterkit.ops.common.errors import ClusterUnhealthyError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.health import checks, store_size
from clusterkit.ops.health.preflight.report import Verdict
from clusterkit.runtime.errors import ClusterUnreachableError
from tests.support.clusters.livecluster import LiveCluster

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster


def verify_scheduler(cluster: Cluster) -> None:
    checks.verify_scheduler(cluster, Progress("up", [checks.PROBE], Console(quiet=True)), "")


def test_the_settings_of_unreachable_servers_are_unknown(stopped_cluster: Cluster) -> None:
    report = checks.of_servers(stopped_cluster, own=True)
    assert [check.verdict for check in report.checks] == [Verdict.UNKNOWN, Verdict.UNKNOWN]


def test_an_unreachable_store_fails_the_checks_of_its_size_and_of_the_scheduler(
    stopped_cluster: Cluster,
) -> None:
    for check in (store_size.require_fit, verify_scheduler):
        with pytest.raises(ClusterUnreachableError, match="the result store does not answer"):
            check(stopped_cluster)


def test_a_scheduler_that_never_takes_the_lock_fails_a_deployment(
    live: LiveCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checks, "SCHEDULER_DEADLINE", 0)
    with pytest.raises(ClusterUnhealthyError, match="no scheduler is active on localhost"):
        verify_scheduler(live.model)
