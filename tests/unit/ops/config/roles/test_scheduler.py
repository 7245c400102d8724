"""Tests for the services that the `scheduler` role defines."""

from __future__ import annotations

from clusterkit.ops.config.roles import scheduler
from tests.unit.ops.config.roles.example import CLUSTER, app_of


def test_beat_loads_the_app_through_the_entry_point() -> None:
    entries = scheduler.entries(app_of(CLUSTER))
    (beat,) = entries[CLUSTER.group("schedulers")[0]]["service_set"]["services"]
    assert "/clusterkit-worker run --pidfile= " in beat["command"]
    assert beat["environment"]["CLUSTERKIT_APP"] == "tasks.app:app"
