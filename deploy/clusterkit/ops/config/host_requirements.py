"""What the cluster needs of each host before it can come up: free ports and the distribution's packages."""

from __future__ import annotations

from dataclasses import asdict, dataclass, fields
from typing import TYPE_CHECKING, Any, Final, Self

from clusterkit.ops.config import network
from clusterkit.ops.state import servers

if TYPE_CHECKING:
    from collections.abc import Iterator

    from clusterkit.ops.inventory.model import Cluster, Group, Host

#: Packages by group: the first of `names` that the distribution has; any of `provides` will do.
_PACKAGES: Final[dict[Group, dict[str, list[str]]]] = {
    "brokers": {"names": ["rabbitmq-server"], "provides": [*servers.SYSTEM_PATHS["rabbitmq-server"]]},
    "results": {
        "names": ["valkey-server", "redis-server"],
        "provides": [*servers.SYSTEM_PATHS["valkey-server"]],
    },
}
_PROXY: Final = {"names": ["nginx"], "provides": ["/usr/sbin/nginx"]}
_PROMETHEUS: Final = (
    {"names": ["prometheus"], "provides": ["/usr/bin/prometheus"]},
    {"names": ["prometheus-alertmanager"], "provides": ["/usr/bin/prometheus-alertmanager"]},
)
_FIREWALL: Final = {"names": ["nftables"], "provides": ["/usr/sbin/nft"]}
#: Hosts that get a release, and try it.
_RUN_THE_APP: Final[frozenset[Group]] = frozenset({"workers", "schedulers", "monitors"})


@dataclass(frozen=True)
class HostFacts:
    """What preflight found on a host that is fit."""

    python: str
    machine: str
    control_address: str
    """Where this host sees the control machine; empty when it is that machine."""
    programs: dict[str, str]
    """What is there of each package, by its first name; empty when it is not installed."""
    running: bool = True
    """Whether any service of the cluster runs there."""

    @classmethod
    def of(cls, result: dict[str, Any]) -> Self:
        """Take the facts from the task's result."""
        return cls(*(result[field.name] for field in fields(cls)))

    def to_ansible(self) -> dict[str, Any]:
        """Return the facts that a deployment does not change, for JSON output."""
        return {name: value for name, value in asdict(self).items() if name != "running"}


def ports(cluster: Cluster) -> dict[str, list[dict[str, Any]]]:
    """Return host -> the ports it must have free, each with the variable that changes it."""
    numbers = cluster.ports.model_dump()
    return {
        name: [
            {
                "port": numbers[one.name],
                "address": one.address,
                "service": one.service,
                "variable": f"ports.{one.name}",
            }
            for one in network.listeners(cluster, host)
        ]
        for name, host in cluster.hosts.items()
    }


def packages(cluster: Cluster) -> dict[str, list[dict[str, list[str]]]]:
    """Return host -> the packages it must have, or be able to install."""
    return {name: [*_servers(cluster, host), *_others(cluster, host)] for name, host in cluster.hosts.items()}


def preflight_packages(cluster: Cluster) -> dict[str, list[dict[str, list[str]]]]:
    """Return `packages` without the servers of a private cluster, which `supply.servers` checks itself."""
    if cluster.service_backend != "supervisor":
        return packages(cluster)
    return {name: list(_others(cluster, host)) for name, host in cluster.hosts.items()}


def _servers(cluster: Cluster, host: Host) -> Iterator[dict[str, list[str]]]:
    programs = servers.programs(cluster)
    for package in (_PACKAGES[group] for group in host.groups if group in _PACKAGES):
        program = programs.get(package["names"][0])
        yield {**package, "provides": [program]} if program else package


def _others(cluster: Cluster, host: Host) -> Iterator[dict[str, list[str]]]:
    if cluster.tls and "monitors" in host.groups:
        yield _PROXY
    if cluster.prometheus and "monitors" in host.groups:
        yield from _PROMETHEUS
    if cluster.tls and cluster.firewall:
        yield _FIREWALL
    if _RUN_THE_APP & {*host.groups}:
        yield from ({"names": [name], "provides": []} for name in cluster.system_packages)


def alternatives(cluster: Cluster) -> list[list[str]]:
    """Return the packages any host may need: each a list of names, any of which will do."""
    return [
        *(package["names"] for package in (*_PACKAGES.values(), _PROXY, _FIREWALL)),
        *(package["names"] for package in (_PROMETHEUS if cluster.prometheus else ())),
        *([name] for name in cluster.system_packages),
    ]


def writable(cluster: Cluster) -> dict[str, list[str]]:
    """Return host -> the directories that its worker nodes write to, besides their own."""
    return {
        name: sorted({path for node in cluster.nodes_on(name) for path in cluster.writable_by(node)})
        for name in cluster.hosts
    }
