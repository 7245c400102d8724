"""Tests for the `prometheus` role's cleanup of a host that no longer runs Prometheus."""

from __future__ import annotations

import subprocess
from typing import TYPE_CHECKING

from clusterkit.ops.config.roles import prometheus
from tests.unit.ops.config.roles.example import CLUSTER, SECRETS

if TYPE_CHECKING:
    from pathlib import Path


def test_removes_configuration_and_keeps_data(tmp_path: Path) -> None:
    home = tmp_path / "it's"
    for folder in (home / "prometheus", home / "alertmanager"):
        (folder / "data").mkdir(parents=True)
        (folder / "data" / "kept.yml").touch()
        (folder / "with-passwords.yml").touch()
    cluster = CLUSTER.model_copy(update={"home": home, "prometheus": False})
    entry, *_ = prometheus.entries(cluster, SECRETS, {}).values()
    assert entry["service_set"]["services"] == entry["service_set"]["files"] == []
    line = f"rm -fv {entry['unused']}"
    outputs = [subprocess.run(["/bin/sh", "-c", line], capture_output=True, check=True).stdout for _ in "ab"]
    assert {path.name for path in tmp_path.rglob("*.yml")} == {"kept.yml"}
    assert [bool(output) for output in outputs] == [True, False], (
        "the second run changes nothing, and reports no change"
    )
