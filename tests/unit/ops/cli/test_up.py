"""What `cluster up` adds to the outcome of a deployment."""

from __future__ import annotations

import json
from types import SimpleNamespace
from typing import TYPE_CHECKING

import pytest
from typer.testing import CliRunner

from clusterkit.entry.main import app
from clusterkit.ops.cli import main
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
    monkeypatch.setattr(main, "load_changed", lambda *_, **__: inventory.load())
    monkeypatch.setattr(up, "up", lambda *_: SimpleNamespace(to_json=lambda _: {"changes": 0}))
    result = CliRunner().invoke(app, ["cluster", "up", "--json"], catch_exceptions=False)
    assert (result.exit_code, json.loads(result.stdout)) == (0, {"changes": 0})
    warning = " ".join(result.stderr.split())
    assert ("tells nobody" in warning, "docs/howto/alerts.md" in warning) == (warns, warns)
