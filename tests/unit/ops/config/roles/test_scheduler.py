"""Tests for the services that the `scheduler` role defines."""

from __future__ import annotations

from typing import Any

from clusterkit.ops.config.roles import scheduler
from tests.unit.ops.config.roles.example import CLUSTER, app_of


def services(outbox: str, variables: dict[str, str] | None = None) -> Any:
    entries = scheduler.entries(app_of(CLUSTER.model_copy(update={"outbox": outbox}), variables))
    return entries[CLUSTER.group("schedulers")[0]]["service_set"]["services"]


def test_outbox_adds_a_relay_service_with_the_schedulers_environment() -> None:
    (alone,) = services("")
    relay, beat = services("shop.database:engine", {"a": "b"})
    assert (alone["name"], relay["name"], beat["name"]) == ("scheduler", "outbox", "scheduler")
    assert relay["command"].endswith("/python -m clusterkit.runtime.outbox shop.database:engine")
    assert "clusterkit.runtime._deploy.environment" in relay["command"]
    assert relay["secret_environment"] == beat["secret_environment"]
    assert relay["environment"]["CLUSTERKIT_CONFIG"] == beat["environment"]["CLUSTERKIT_CONFIG"]


def test_beat_loads_the_app_through_the_entry_point() -> None:
    (beat,) = services("")
    assert "/clusterkit-worker run --pidfile= " in beat["command"]
    assert beat["environment"]["CLUSTERKIT_APP"] == "tasks.app:app"
