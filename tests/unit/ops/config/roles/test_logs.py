"""The data of the role `logs`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from clusterkit.ops.config.roles import logs
from clusterkit.ops.state.credentials import app_environment

if TYPE_CHECKING:
    from tests.unit.ops.conftest import Inventory


def test_service_user_cannot_modify_script(inventory: Inventory) -> None:
    inventory.settings(x="logs: https://collector.example.org:4318")
    cluster = inventory.load()
    found = logs.entries(cluster, app_environment.load(cluster))["h1"]["service_set"]
    program, state = found["directories"]
    assert {program["owner"], found["files"][0]["owner"]} == {"root"}
    assert "owner" not in state, "it is the service's"
