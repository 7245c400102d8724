"""Data of the role `packages`: the Debian packages that each host needs."""

from typing import Any

from clusterkit.ops.config import host_requirements
lazy from clusterkit.ops.inventory.model import Cluster


def entries(cluster: Cluster, broker_bundle: str) -> dict[str, dict[str, Any]]:
    """Return the role's data by host. ``broker_bundle`` is the archive of `rabbitmq_packages`, or ""."""
    return {
        host: {"packages": packages, "bundle": broker_bundle if host in cluster.group("brokers") else ""}
        for host, packages in host_requirements.packages(cluster).items()
    }
