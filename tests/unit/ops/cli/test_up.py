"""What `cluster up` adds to the outcome of a deployment."""

from __future__ import annotations

import json
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest
from typer.testing import CliRunner

from clusterkit.entry.main import app
from clusterkit.ops.cli import options
from clusterkit.ops.cli.cluster import deploy
from clusterkit.ops.operations.deploy import up
from tests.support.harness import ROOT

if TYPE_CHECKING:
    from tests.unit.ops.conftest import Inventory


@pytest.mark.parametrize(
    ("settings", "warns"),
    [
        ({}, True),
        ({"alerts": "prometheus: true"}, True),
        ({"alerts": "prometheus: true\nalerts: {slack: {variable: SLACK_URL}}"}, False),
        ({"service_backend": "service_backend: supervisor"}, False),
    ],
)
def test_warns_that_a_cluster_on_hosts_without_a_receiver_tells_nobody(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch, settings: dict[str, str], warns: bool
) -> None:
    inventory.settings(**settings)
    if "service_backend" in settings:
        inventory.hosts((ROOT / "deploy/clusters/local/hosts.yml").read_text())
    monkeypatch.setattr(deploy, "load_changed", lambda *_, **__: inventory.load())
    monkeypatch.setattr(up, "up", lambda *_: SimpleNamespace(to_json=lambda _: {"changes": 0}))
    result = CliRunner().invoke(app, ["cluster", "up", "--json"], catch_exceptions=False)
    assert (result.exit_code, json.loads(result.stdout)) == (0, {"changes": 0})
    warning = " ".join(result.stderr.split())
    assert ("tells nobody" in warning, "docs/howto/alerts.md" in warning) == (warns, warns)


def test_pool_overrides_every_node_until_a_plain_up(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch
) -> None:
    deployed = []

    def deploy(cluster: Any, *_: object) -> SimpleNamespace:
        cluster.state_dir.mkdir(parents=True, exist_ok=True)
        deployed.append([node.pool for node in cluster.worker_nodes])
        return SimpleNamespace(to_json=lambda _: {})

    def pools_after_up(*arguments: str) -> list[str]:
        command = ["cluster", "up", "--json", "--cluster", str(inventory.directory), *arguments]
        assert CliRunner().invoke(app, command, catch_exceptions=False).exit_code == 0
        return [node.pool for node in inventory.load().worker_nodes]

    inventory.settings(service_backend="service_backend: supervisor")
    inventory.hosts((ROOT / "deploy/clusters/local/hosts.yml").read_text())
    monkeypatch.setattr(options, "ROOT", inventory.root)
    monkeypatch.setattr(up, "up", deploy)
    later = [pools_after_up("--pool", "gevent"), pools_after_up()]
    assert deployed == later == [["gevent", "gevent"], ["prefork", "threads"]]
