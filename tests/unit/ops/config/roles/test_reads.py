"""Every service names the configuration files that its starts check."""

from __future__ import annotations

from typing import TYPE_CHECKING

from clusterkit.ops.config.roles import flower, prometheus, proxy, rabbitmq, scheduler, valkey, worker
from clusterkit.ops.operations.deploy.credentials import Credentials
from tests.support.inputs import vaults
from tests.unit.ops.config.roles.example import CLUSTER, app_of

if TYPE_CHECKING:
    from pathlib import Path


def test_every_service_reads_only_files_of_its_own_set(tmp_path: Path) -> None:
    changes = {"root": tmp_path, "directory": tmp_path, "prometheus": True}
    cluster = vaults.writable(CLUSTER.model_copy(update=changes))
    keys, app = Credentials.load(cluster), app_of(cluster)
    roles = (
        *(role.entries(cluster, keys.secrets, keys.pki) for role in (rabbitmq, valkey, proxy)),
        flower.entries(cluster, keys.secrets, dict.fromkeys(cluster.hosts, "helpers")),
        prometheus.entries(cluster, keys.secrets, {}),
        scheduler.entries(app),
        worker.entries(app, dict.fromkeys(cluster.hosts, 2)),
    )
    seen = set()
    for found in (entry["service_set"] for entries in roles for entry in entries.values()):
        for service in found["services"]:
            seen.add(service["name"])
            assert service.get("reads") or service["name"] == "epmd", service["name"]
            assert set(service.get("reads", ())) <= {file["path"] for file in found["files"]}
    assert seen >= {"rabbitmq-heal", "valkey-sentinel", "proxy", "alertmanager", "flower"}
