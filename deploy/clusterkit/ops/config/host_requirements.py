"""The free ports, apt packages and writable directories that each host needs."""

from dataclasses import asdict, dataclass, field, fields
from typing import Any, Final, Self
lazy from collections.abc import Iterator, Mapping, Sequence

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.config import network
from clusterkit.ops.state.records import servers
lazy from clusterkit.ops.inventory.model import Cluster, Group, Host

#: Packages by group. The first available of `names` is installed, unless a path in `provides` exists.
_PACKAGES: Final[frozendict[Group, dict[str, list[str]]]] = frozendict(
    {
        "brokers": {"names": ["rabbitmq-server"], "provides": [*servers.SYSTEM_PATHS["rabbitmq-server"]]},
        "results": {
            "names": ["valkey-server", "redis-server"],
            "provides": [*servers.SYSTEM_PATHS["valkey-server"]],
        },
    }
)
_PROXY: Final = {"names": ["nginx"], "provides": ["/usr/sbin/nginx"]}
_PROMETHEUS: Final = (
    {"names": ["prometheus"], "provides": ["/usr/bin/prometheus"]},
    {"names": ["prometheus-alertmanager"], "provides": ["/usr/bin/prometheus-alertmanager"]},
)
_FIREWALL: Final = {"names": ["nftables"], "provides": ["/usr/sbin/nft"]}
MIXED_STORES_GUIDE: Final = "docs/troubleshooting.md#redis-and-valkey-in-one-cluster"
#: Groups whose hosts receive a release.
_RUN_THE_APP: Final[frozenset[Group]] = frozenset({"workers", "schedulers", "monitors"})


@dataclass(frozen=True)
class HostFacts:
    """Facts about a host that passed the preflight checks."""

    python: str
    machine: str
    control_address: str
    """The control machine's address as seen from the host; empty if the host is the control machine."""
    programs: dict[str, str]
    """Installed program of each required package, keyed by its first name; empty if not installed."""
    running: bool = True
    """Whether any of the cluster's services is running on the host."""
    operators: Sequence[str] = ()
    """The operators' addresses and networks that the host's firewall admits."""
    cores: int = 1
    """The number of CPU cores that worker nodes may use."""
    servers: dict[str, dict[str, Any]] = field(default_factory=dict)
    """Each server package's `version`, whether it is `installed`, its `fixed` CVE ids and apt's `update`."""
    store: str = ""
    """On a result store host, the program that it has or would get: `valkey-server` or `redis-server`."""
    restart_reasons: Sequence[str] = ()
    """The signs of installed updates that need a reboot, or a restart of the services."""
    proxied: bool = False
    """Whether SSH goes through a bastion, so that `control_address` is the bastion's address."""
    memory: int = 0
    """The host's memory in MiB, within its cgroup's limit; 0 if unknown."""
    disk: int = 0
    """The size in MiB of the file system that has the cluster's home; 0 if unknown."""
    queue_logs: int = 0
    """The bytes that the broker's quorum queues take on disk, without their shared write-ahead log."""

    @classmethod
    def of(cls, result: dict[str, Any], *, proxied: bool = False) -> Self:
        """Create an instance from the result of the Ansible task that checks a host before a deployment."""
        values = {**result, "proxied": proxied}
        return cls(*(values[field.name] for field in fields(cls)))

    def to_ansible(self) -> dict[str, Any]:
        """Return the facts as Ansible variables, except those that a deployment itself changes."""
        changing = {"running", "operators", "servers", "store", "restart_reasons", "proxied", "queue_logs"}
        return {name: value for name, value in asdict(self).items() if name not in changing}


def refuse_mixed_stores(hosts: Mapping[str, HostFacts]) -> None:
    """Raise `PreflightError` unless all result store hosts among ``hosts`` would run the same program."""
    programs = {name: facts.store for name, facts in sorted(hosts.items()) if facts.store}
    if len(set(programs.values())) > 1:
        raise PreflightError(
            "nothing was changed; the result store would mix Redis and Valkey, so a failover could lose"
            " all results:",
            [f"{name}: {program}" for name, program in programs.items()],
            next_step=f"give these hosts the same program; see {MIXED_STORES_GUIDE}",
        )


def ports(cluster: Cluster) -> dict[str, list[dict[str, Any]]]:
    """Return the ports that must be free on each host, each with the inventory key that configures it."""
    numbers = cluster.ports.model_dump()
    return {
        name: [
            {
                "port": numbers[listener.name],
                "address": listener.address,
                "service": listener.service,
                "variable": f"ports.{listener.name}",
            }
            for listener in network.listeners(cluster, host)
        ]
        for name, host in cluster.hosts.items()
    }


def packages(cluster: Cluster) -> dict[str, list[dict[str, list[str]]]]:
    """Return the apt packages that each host needs, by host name.

    Each package is a dict. `names` lists alternative package names. `provides` lists paths of programs; if
    one of these paths exists, the package need not be installed.
    """
    return {name: [*_servers(cluster, host), *_others(cluster, host)] for name, host in cluster.hosts.items()}


def preflight_packages(cluster: Cluster) -> dict[str, list[dict[str, list[str]]]]:
    """Return, by host name, the apt packages whose availability is checked before a deployment.

    A single-machine (supervisord) cluster can get RabbitMQ and Valkey from conda-forge, so its list omits
    those two.
    """
    if cluster.service_backend != "supervisor":
        return packages(cluster)
    return {name: list(_others(cluster, host)) for name, host in cluster.hosts.items()}


def _servers(cluster: Cluster, host: Host) -> Iterator[dict[str, list[str]]]:
    programs = servers.programs(cluster)
    for package in (_PACKAGES[group] for group in host.groups if group in _PACKAGES):
        program = programs.get(package["names"][0])
        yield {**package, "provides": [program]} if program else package


def _others(cluster: Cluster, host: Host) -> Iterator[dict[str, list[str]]]:
    if cluster.on_hosts and "monitors" in host.groups:
        yield _PROXY
    if cluster.prometheus and "monitors" in host.groups:
        yield from _PROMETHEUS
    if cluster.on_hosts and cluster.firewall:
        yield _FIREWALL
    if _RUN_THE_APP & {*host.groups}:
        yield from ({"names": [name], "provides": []} for name in cluster.system_packages)


def alternatives(cluster: Cluster) -> list[list[str]]:
    """Return every package that a host may need, each as a list of alternative names."""
    return [
        *(package["names"] for package in (*_PACKAGES.values(), _PROXY, _FIREWALL)),
        *(package["names"] for package in (_PROMETHEUS if cluster.prometheus else ())),
        *([name] for name in cluster.system_packages),
    ]


def writable(cluster: Cluster) -> dict[str, list[str]]:
    """Return, for each host, the directories that the inventory lets its worker nodes write to."""
    return {
        name: sorted({path for node in cluster.nodes_on(name) for path in cluster.writable_by(node)})
        for name in cluster.hosts
    }
