"""Compute each host's ports, firewall rules and /etc/hosts entries, and generate the docs on ports."""

import ipaddress
from dataclasses import dataclass
from typing import Any, Final, Literal
from urllib.parse import urlsplit
lazy from collections.abc import Iterator

from clusterkit.ops.inventory.model import GROUPS, Cluster, Group, Host
from clusterkit.ops.state.credentials import existing

#: Origin of connections: a group's hosts, `client_networks`, `worker_networks` or the operators' machines.
type Source = Group | Literal["clients", "external", "control"]


@dataclass(frozen=True)
class Port:
    """A TCP port: the listening service, that service's host group, and the sources allowed to connect."""

    group: Group
    service: str
    sources: tuple[Source, ...]
    needs: Literal["", "sentinel", "proxy", "prometheus", "peers"] = ""
    """Feature that the port requires; `peers` means Prometheus on several monitor hosts."""


_USERS: Final[tuple[Source, ...]] = ("workers", "schedulers", "monitors", "clients", "external", "control")
_RESULT_USERS: Final[tuple[Source, ...]] = ("results", *_USERS)
#: All ports, by their key in `ports`. Monitors reach the result store because Flower shows task results.
PORTS: Final[frozendict[str, Port]] = frozendict(
    {
        "epmd": Port("brokers", "Erlang's port mapper", ("brokers",)),
        "distribution": Port("brokers", "RabbitMQ between nodes", ("brokers",)),
        "amqp": Port("brokers", "RabbitMQ (AMQP)", _USERS),
        "management": Port("brokers", "RabbitMQ's HTTP API", ("monitors", "external", "control")),
        "results": Port("results", "the result store", _RESULT_USERS),
        "sentinel": Port("results", "Sentinel", _RESULT_USERS, "sentinel"),
        "flower": Port("monitors", "Flower", ("clients", "control")),
        "flower_backend": Port("monitors", "Flower (proxied on the `flower` port)", (), "proxy"),
        "metrics": Port("monitors", "the metrics exporter (proxied on the `flower` port)", ()),
        "prometheus": Port("monitors", "Prometheus (proxied on the `flower` port)", (), "prometheus"),
        "alertmanager": Port("monitors", "Alertmanager", (), "prometheus"),
        "alertmanager_peers": Port("monitors", "Alertmanager between monitors", ("monitors",), "peers"),
    }
)
#: Groups that accept connections. Only their hosts are listed in every host's /etc/hosts.
NAMED_GROUPS: Final[tuple[Group, ...]] = ("brokers", "results", "monitors")
_LOOPBACK: Final = "127.0.0.1"


@dataclass(frozen=True)
class Listener:
    """A port that a host of the cluster listens on; ``name`` is its key in `ports`."""

    name: str
    address: str
    service: str


def listeners(cluster: Cluster, host: Host) -> Iterator[Listener]:
    """Yield the ports that ``host`` listens on."""
    has = {
        "": True,
        "sentinel": cluster.sentinel,
        "proxy": cluster.on_hosts,
        "prometheus": cluster.prometheus,
        "peers": cluster.prometheus and len(cluster.group("monitors")) > 1,
    }
    for name, port in PORTS.items():
        if port.group in host.groups and has[port.needs]:
            # A proxied service listens only on loopback.
            behind = cluster.on_hosts and not port.sources
            address = _LOOPBACK if behind else cluster.listen_address(host.name)
            yield Listener(name, address, port.service)
    if cluster.on_hosts and cluster.own_broker and "monitors" in host.groups:
        yield Listener("flower", _LOOPBACK, "Flower's proxy to RabbitMQ's HTTP API")


def gateways(cluster: Cluster) -> dict[tuple[str, int], tuple[str, ...]]:
    """Return each (address, port) that commands connect to -> the hosts through which SSH can reach it."""
    result: dict[tuple[str, int], tuple[str, ...]] = {}
    record = cluster.existing or existing.recorded(cluster)
    urls = [
        *([record.broker, record.api] if record.broker_url else []),
        *([record.store] if record.result_url else []),
    ]
    for url in (urlsplit(f"//{address}") for server in urls for address in server.addresses):
        result[url.hostname or "", url.port or 0] = tuple(
            dict.fromkeys(cluster.group("monitors") + cluster.state_hosts)
        )
    for name, host in cluster.hosts.items():
        ports = [
            getattr(cluster.ports, listener.name)
            for listener in listeners(cluster, host)
            if "control" in PORTS[listener.name].sources
        ]
        result |= {
            (host.address, port): (name,) for port in ports
        }  # a host's firewall admits the host itself
    return result


def openings(cluster: Cluster, host: Host) -> Iterator[dict[str, Any]]:
    """Yield a firewall rule for each port that ``host`` exposes to the network.

    `sources` are the addresses and networks that may connect. If `control` is true, the operators may too.
    """
    numbers = cluster.ports.model_dump()
    for listener in listeners(cluster, host):
        if not ipaddress.ip_address(listener.address).is_loopback:
            sources = PORTS[listener.name].sources
            yield {
                "name": listener.name,
                "port": numbers[listener.name],
                "sources": list(_addresses(cluster, host, sources)),
                "control": "control" in sources,
            }


def _addresses(cluster: Cluster, host: Host, sources: tuple[Source, ...]) -> tuple[str, ...]:
    groups = [group for group in GROUPS if group in sources]
    allowed = {name for group in groups for name in cluster.group(group)} - {host.name}
    return (
        *(other.address for name, other in cluster.hosts.items() if name in allowed),
        *(cluster.client_networks if "clients" in sources else ()),
        *(cluster.worker_networks if "external" in sources else ()),
    )


def firewall(cluster: Cluster) -> dict[str, list[dict[str, Any]]]:
    """Return each host's firewall rules for the `host` role; empty lists if the firewall is disabled.

    Host addresses must already be resolved (``addresses.resolved``).
    """
    wanted = cluster.on_hosts and cluster.firewall
    return {name: list(openings(cluster, host)) if wanted else [] for name, host in cluster.hosts.items()}


def names(cluster: Cluster) -> dict[str, list[dict[str, str]]]:
    """Return each host's /etc/hosts entries, as mappings with ``address`` and ``name``.

    Worker hosts are not listed on other hosts, so adding a worker host changes no existing /etc/hosts file.
    """
    if not cluster.on_hosts:
        return {name: [] for name in cluster.hosts}
    return {name: list(_lines(cluster, host)) for name, host in cluster.hosts.items()}


def _lines(cluster: Cluster, host: Host) -> Iterator[dict[str, str]]:
    named = {name for group in NAMED_GROUPS for name in cluster.group(group)} | {host.name}
    for name in cluster.hosts:
        if name in named:
            yield {"address": cluster.hosts[name].address, "name": cluster.internal_name(name)}
    for group in filter(cluster.group, NAMED_GROUPS):
        for address in _rotated(host, [cluster.hosts[name].address for name in cluster.group(group)]):
            yield {"address": address, "name": cluster.internal_name(group)}


def _rotated(host: Host, addresses: list[str]) -> list[str]:
    """Return the server ``addresses`` in the order in which ``host`` should try them.

    A host that is itself a server tries its own address first. Any other host starts at a position computed
    from its own IP address, which spreads the hosts over the servers. glibc's getaddrinfo may still reorder
    the addresses (RFC 3484, rule 9).
    """
    if host.address in addresses:
        start = addresses.index(host.address)
    else:
        start = int(ipaddress.ip_address(host.address)) % len(addresses)
    return addresses[start:] + addresses[:start]
