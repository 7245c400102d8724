"""Exporting the Prometheus configuration and reading the metrics."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
import yaml

from clusterkit.ops.config.servers import CA_FILE
from clusterkit.ops.health import metrics
from clusterkit.ops.inventory import loader
from clusterkit.runtime.core.store.connection import TransientReplyError
from clusterkit.runtime.errors import ClusterUnreachableError
from tests.support.servers import prometheus
from tests.support.servers.ports import free_ports

if TYPE_CHECKING:
    from tests.unit.ops.conftest import Inventory

ROOT = Path(__file__).resolve().parents[4]


@pytest.mark.component
def test_promtool_accepts_the_exported_configuration(inventory: Inventory, tmp_path: Path) -> None:
    cluster = inventory.load()
    cluster.state_dir.mkdir(parents=True)
    (cluster.state_dir / CA_FILE).write_text("a certificate")
    written = metrics.export(cluster, tmp_path / "prometheus")
    assert {path.stat().st_mode & 0o777 for path in written.parent.iterdir()} == {0o600}
    command = [prometheus.program("promtool"), "check", "config", "--lint-fatal", str(written)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    alone = yaml.safe_load(written.with_suffix(".scrape.yml").read_text())
    assert alone.keys() == {"scrape_configs"}, (
        "Prometheus takes nothing else in a file of `scrape_config_files`"
    )


def test_full_result_store_does_not_fail_a_deployment() -> None:
    class Full:
        def set(self, *_: object) -> None:
            raise TransientReplyError("command not allowed when used memory > 'maxmemory'.")

    store: Any = Full()
    metrics.expect(loader.load("local", ROOT), store)


def test_unreachable_exporter_error_names_the_log_command(tmp_path: Path) -> None:
    compose = loader.load("compose", ROOT)
    ports = compose.ports.model_copy(update={"metrics": free_ports(1)[0]})
    with pytest.raises(ClusterUnreachableError) as caught:
        metrics.read(
            compose.model_copy(update={"root": tmp_path, "ports": ports}), ("prometheus", "a password")
        )
    assert caught.value.next_step.endswith("/compose.env logs flower`"), "Compose has no cluster-logs"
