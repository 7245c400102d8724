"""Which hosts a deployment stops or skips. tests/cluster/test_hosts.py does both on hosts."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
from rich.console import Console

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.health import checks
from clusterkit.ops.health.models import UNREACHABLE, ServiceStatus
from clusterkit.ops.operations.deploy import membership
from clusterkit.ops.operations.release import order
from clusterkit.ops.state.records import deployed
from tests.unit.ops.conftest import HOSTS

if TYPE_CHECKING:
    from tests.unit.ops.conftest import Inventory

PROGRESS = Progress("", [], Console(quiet=True))


@pytest.mark.parametrize(
    ("old", "new", "leaving"),
    [
        (", h2: {ansible_host: 192.0.2.2}", "", {"h2": ["workers"]}),
        ("workers: {hosts: {h1: , ", "workers: {hosts: {", {"h1": ["workers"]}),
        ("h2:", "renamed:", {}),
    ],
)
def test_finds_the_hosts_that_have_left(
    inventory: Inventory, old: str, new: str, leaving: dict[str, list[str]]
) -> None:
    inventory.load().state_dir.mkdir(parents=True)
    membership.stop_leaving(inventory.load(), PROGRESS)
    inventory.hosts(HOSTS.replace(old, new))
    assert membership.leaving(inventory.load()) == leaving


@pytest.mark.parametrize("login", ['{"ansible_host": "-oProxyCommand=x"}', '{"ansible_connection": "local"}'])
def test_refuses_a_record_that_would_run_a_command_here(inventory: Inventory, login: str) -> None:
    cluster = inventory.load()
    cluster.state_dir.mkdir(parents=True)
    record = f'{{"hosts": {{"h9": {{"groups": ["workers"], "login": {login}}}}}}}'
    (cluster.state_dir / "deployed.json").write_text(record)
    with pytest.raises(PreflightError, match="cannot read what was last deployed"):
        membership.leaving(cluster)


def test_skips_a_host_on_request_and_then_until_it_is_back(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster, down = inventory.load(), ["h1"]
    cluster.state_dir.mkdir(parents=True)
    monkeypatch.setattr(
        checks, "services", lambda _: [ServiceStatus(name, "host", UNREACHABLE, 0, 0) for name in down]
    )
    assert membership.skip(cluster, PROGRESS, servers=False).skipped == ()
    assert membership.skip(cluster, PROGRESS, unreachable=True).skipped == (), "`up` needs the broker"
    rest = membership.skip(cluster, PROGRESS, unreachable=True, servers=False)
    assert order.order_of(rest, ("h1", "h2")) == (("h2",),)
    deployed.update(cluster, skipped={"h1": deployed.Stamp()})
    assert membership.skip(cluster, PROGRESS, servers=False).skipped == ("h1",)
    down.append("h2")
    with pytest.raises(PreflightError, match="no host with worker nodes is reachable"):
        membership.skip(cluster, PROGRESS, unreachable=True, servers=False)
    down.clear()
    back = membership.skip(cluster, PROGRESS, servers=False)
    assert order.order_of(back, ("h1", "h2")) == (("h2",), ("h1",)), "it is not the canary"
