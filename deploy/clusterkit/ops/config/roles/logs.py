"""Data of the role `logs`: the service that ships the journal to an OpenTelemetry collector."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from clusterkit.ops.config.roles.shapes import fingerprint, service_set, static_file
from clusterkit.ops.state.credentials.app_environment import SHIPPER_VARIABLES

if TYPE_CHECKING:
    from clusterkit.ops.config.roles.shapes import Service, ServiceSet
    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.state.credentials.app_environment import AppEnvironment


def entries(cluster: Cluster, environment: AppEnvironment) -> dict[str, dict[str, Any]]:
    """Return the role's data by host. Without a collector, the data removes the service."""
    services = _shipper(cluster, environment) if cluster.logs else service_set(cluster, "logs", [])
    return {host: {"service_set": services} for host in cluster.hosts if cluster.systemd}


def _shipper(cluster: Cluster, environment: AppEnvironment) -> ServiceSet:
    directory, program, given = f"{cluster.home}/logs", static_file("logs", "ship.py"), environment.of("logs")
    service: Service = {
        "name": "logs",
        "command": f"/usr/bin/python3 -B {directory}/ship.py",
        "environment": {"COLLECTOR": cluster.logs, "CLUSTER": cluster.name},
        "secret_environment": {name: given[name] for name in SHIPPER_VARIABLES if name in given},
        "working_directory": f"{directory}/state",
        "groups": "systemd-journal",
        "priority": 50,  # starts first and stops last
        "fingerprint": fingerprint(program),
        "reads": [f"{directory}/ship.py"],
    }
    return service_set(
        cluster,
        "logs",
        [service],
        user="clusterkit-logs",
        # Root owns the program, so that the service user cannot change it. `state` has the journal cursor,
        # which outlives the service, so that shipping resumes where it stopped.
        directories=[{"path": directory, "owner": "root", "mode": "0755"}, {"path": f"{directory}/state"}],
        files=[{"path": f"{directory}/ship.py", "content": program, "owner": "root", "mode": "0644"}],
    )
