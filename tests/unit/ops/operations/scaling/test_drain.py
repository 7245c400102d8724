"""When a host counts as drained, and returning it to service."""

from __future__ import annotations

import io
from typing import TYPE_CHECKING, Any

import pytest
from rich.console import Console

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.health import checks
from clusterkit.ops.health.models import NO_ANSWER, ServiceStatus
from clusterkit.ops.operations.deploy import up
from clusterkit.ops.operations.scaling import drain
from clusterkit.ops.remote import session
from clusterkit.ops.state.records import drain_marks
from clusterkit.runtime.errors import BadInputError, WaitTimeoutError
from tests.support.clusters.livecluster import LiveCluster

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster
    from tests.unit.ops.conftest import Inventory

LIVE = {"has_delays": False}
CONSOLE = Console(file=io.StringIO())


@pytest.fixture
def cluster(inventory: Inventory) -> Cluster:
    """A cluster with two worker hosts, both drained."""
    loaded = inventory.load()
    loaded.state_dir.mkdir(parents=True)
    for host in ("h1", "h2"):
        drain_marks.mark(loaded, host, "new disk")
    return drain_marks.without(loaded)


def hosts(cluster: Cluster) -> list[str]:
    return [mark.host for mark in drain_marks.marks(cluster)]


def test_undrain_deploys_the_current_release(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    brought_up: list[Any] = []

    def deploy(whole: Cluster, _: Console) -> None:
        brought_up.extend([{name for name, _ in whole.expected_nodes()}, hosts(whole)])

    monkeypatch.setattr(up, "redeploy", deploy)
    drain.undrain(cluster, "h2", CONSOLE)
    assert brought_up == [{"cpu@h2", "io@h2"}, ["h1", "h2"]]
    assert hosts(cluster) == ["h1"]


def test_host_stays_drained_if_the_deployment_fails(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: Any, **__: Any) -> None:
        raise PreflightError("the disk is full")

    monkeypatch.setattr(up, "redeploy", fail)
    with pytest.raises(PreflightError):
        drain.undrain(cluster, "h2", CONSOLE)
    assert hosts(cluster) == ["h1", "h2"]


def test_undrain_rejects_a_host_that_is_not_drained(cluster: Cluster) -> None:
    drain_marks.unmark(cluster, "h2")
    with pytest.raises(BadInputError, match="'h2' of cluster 'test' is not drained") as refused:
        drain.undrain(cluster, "h2", CONSOLE)
    assert "clusterkit up" in refused.value.next_step


@pytest.fixture
def nodes(live: LiveCluster, monkeypatch: pytest.MonkeyPatch) -> drain.Nodes:
    """The worker nodes of a real broker. None is connected, although the host lists `io` as running."""
    monkeypatch.setattr(drain, "_DISCOVERY_TIMEOUT", 0.05)
    monkeypatch.setattr(drain, "_REPLY_TIMEOUT", 0.05)
    monkeypatch.setattr(
        checks, "services", lambda _: [ServiceStatus("localhost", "worker-io", "running", 1, 1)]
    )
    return drain.Nodes(session.operator_app(live.model), live.model, "localhost")


def finish_tasks(live: LiveCluster, nodes: drain.Nodes) -> None:
    with Progress("drain", drain.PHASES, CONSOLE) as progress:
        drain.finish_tasks(live.model, "localhost", nodes, progress, timeout=0)


def test_a_node_that_does_not_answer_may_still_run_tasks(live: LiveCluster, nodes: drain.Nodes) -> None:
    with pytest.raises(WaitTimeoutError, match="io@localhost is not responding"):
        finish_tasks(live, nodes)


@pytest.mark.parametrize("missed", ["active_queues", "active", "reserved"])
def test_an_idle_node_is_drained_only_once_it_has_answered_every_query(
    live: LiveCluster, nodes: drain.Nodes, monkeypatch: pytest.MonkeyPatch, missed: str
) -> None:
    monkeypatch.setattr(nodes, "_inspect", lambda query: {} if query == missed else {"io@localhost": []})
    with pytest.raises(WaitTimeoutError, match="io@localhost is not responding"):
        finish_tasks(live, nodes)
    monkeypatch.setattr(nodes, "_inspect", lambda _: {"io@localhost": []})
    finish_tasks(live, nodes)


@pytest.mark.parametrize("state", NO_ANSWER)
def test_a_host_that_does_not_answer_is_not_drained(
    live: LiveCluster, nodes: drain.Nodes, monkeypatch: pytest.MonkeyPatch, state: str
) -> None:
    monkeypatch.setattr(checks, "services", lambda _: [ServiceStatus("localhost", "host", state, 0, 0)])
    with pytest.raises(PreflightError, match="Its worker nodes may still be running"):
        finish_tasks(live, nodes)
