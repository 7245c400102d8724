"""What `host stop` refuses before it stops a service, and the guide's playbook."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest
from rich.console import Console

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.common.resources import KIT
from clusterkit.ops.operations.scaling import drain, maintenance
from clusterkit.ops.remote import playbook, session
from clusterkit.runtime.errors import BadInputError
from tests.support.clusters.livecluster import LiveCluster
from tests.support.inputs import vaults
from tests.unit.ops.conftest import HOSTS

if TYPE_CHECKING:
    from tests.unit.ops.conftest import Inventory

LIVE = {"has_delays": False}


def test_refuses_to_stop_the_only_servers(inventory: Inventory) -> None:
    with pytest.raises(PreflightError) as refusal:
        maintenance.stop(inventory.load(), "h1", Console(quiet=True))
    assert list(refusal.value.problems) == ["it has the only broker", "it has the only result store"]
    assert "--force" in refusal.value.next_step


def test_refuses_to_stop_the_only_consumer_that_may_be_running(
    inventory: Inventory, live: LiveCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The inventory has a node for `io` on h1 too, but that node does not answer."""
    inventory.hosts(
        HOSTS.replace("workers: {hosts: {h1: ,", "workers: {hosts: {h1: {ansible_host: 192.0.2.1},")
    )
    inventory.nodes("name: cpu, queues: [cpu], hosts: [h2]", "name: io, queues: [io, default]")
    app = session.operator_app(live.model)
    playbooks: list[str] = []

    def run(_cluster: object, name: str, *_: Any) -> None:
        playbooks.append(name)

    monkeypatch.setattr(playbook, "run", run)
    monkeypatch.setattr(session, "operator_app", lambda _: app)
    monkeypatch.setattr(drain, "_DISCOVERY_TIMEOUT", 0.05)
    monkeypatch.setattr(drain, "finish_tasks", lambda *_: pytest.fail("the host was drained"))
    with pytest.raises(PreflightError, match="stopping h2 would cause an outage") as refusal:
        maintenance.stop(vaults.writable(inventory.load()), "h2", Console(quiet=True))
    assert list(refusal.value.problems) == [
        f"it has the only consumer of the queue {queue}" for queue in ("cpu", "default", "io")
    ]
    assert playbooks == ["host_gates"]


def test_refuses_a_pattern_of_hosts(inventory: Inventory) -> None:
    with pytest.raises(BadInputError, match="has no host 'all'"):
        maintenance.stop(inventory.load(), "all", Console(quiet=True), force=True)


def test_the_guide_shows_the_tested_playbook() -> None:
    playbook = (KIT / "ansible/examples/patch-hosts.yml").read_text()
    assert playbook in (KIT / "docs/howto/hosts.md").read_text()
