"""Data of the role `preflight`: the arguments of the module `preflight_host`."""

from typing import Any, Final

from clusterkit.ops.config import broker_packages, host_requirements
from clusterkit.ops.config.roles import worker
from clusterkit.ops.inventory.model import UPSTREAM, Cluster

#: Seconds by which a host's clock may differ from the control machine's.
_CLOCK_TOLERANCE: Final = 30


def entries(cluster: Cluster) -> dict[str, dict[str, Any]]:
    """Return the role's data by host."""
    ports, writable = host_requirements.ports(cluster), host_requirements.writable(cluster)
    packages = host_requirements.preflight_packages(cluster)
    upstream_hosts = cluster.group("brokers") if cluster.rabbitmq_packages == UPSTREAM else ()
    return {
        host: {
            "home": str(cluster.home),
            "cluster": cluster.name,
            "service_backend": cluster.service_backend,
            "ports": ports[host],
            "packages": packages[host],
            "writable": writable[host],
            "writable_user": worker.owner_of(cluster),
            "devices": sorted({path for node in cluster.nodes_on(host) for path in node.needed_devices}),
            "clock_tolerance": _CLOCK_TOLERANCE if cluster.on_hosts else 0,
            "firewall": cluster.on_hosts and cluster.firewall,
            "rabbitmq_platforms": list(broker_packages.PLATFORMS) if host in upstream_hosts else [],
            # For the messages.
            "variables_file": cluster.ports_place,
            "address_variable": "cluster_address" if cluster.on_hosts else "bind_address",
            "stop_command": cluster.command("cluster down"),
            "destroy_command": "clusterkit cluster destroy --cluster {cluster}",
        }
        for host in cluster.hosts
    }
