"""Resolve host addresses, and list the names that each host's TLS certificate must cover."""

import ipaddress
import socket

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.inventory.host_groups import ADDRESS_VARIABLE
from clusterkit.ops.state.credentials.pki import Identity
lazy from clusterkit.ops.inventory.model import Cluster, Host


def resolved(cluster: Cluster) -> Cluster:
    """Return ``cluster`` with each host address resolved to IPv4, for listening and for firewall rules.

    Raises:
        PreflightError: An address cannot be resolved, is shared, or cannot be reached by the other hosts.
    """
    if not cluster.on_hosts:
        return cluster
    problems: list[str] = []
    hosts = {name: _resolve(host, problems) for name, host in cluster.hosts.items()}
    problems += _shared(hosts)
    if len(hosts) > 1:
        problems += [
            f"{name}: {cluster.hosts[name].address} is a loopback address, which the other hosts cannot reach"
            for name, host in hosts.items()
            if _is_loopback(host.address)
        ]
    if problems:
        raise PreflightError(
            "some host addresses cannot be used:",
            problems,
            next_step="set `hosts_from.address` to the host variable that has their IPv4 address"
            if cluster.hosts_from
            else f"set {ADDRESS_VARIABLE} of these hosts in {cluster.directory / 'hosts.yml'}",
        )
    return cluster.model_copy(update={"hosts": hosts})


def _resolve(host: Host, problems: list[str]) -> Host:
    try:
        # IPv4 only: a dual-stack name often resolves to IPv6 first, which clusterkit's URLs do not support.
        entries = socket.getaddrinfo(host.address, None, family=socket.AF_INET, type=socket.SOCK_STREAM)
    except OSError as error:
        problems.append(f"{host.name}: {host.address}: {error.strerror}")
        return host
    return host.model_copy(update={"address": entries[0][4][0]})


def _shared(hosts: dict[str, Host]) -> list[str]:
    first: dict[str, str] = {}
    return [
        f"{host.name}: {host.address} is also the address of {first[host.address]}"
        for host in hosts.values()
        if first.setdefault(host.address, host.name) != host.name
    ]


def identities(cluster: Cluster) -> dict[str, Identity]:
    """Return the subject alternative names of each host's certificate: host names, groups and address."""
    return {
        name: Identity(
            names=(
                cluster.internal_name(name),
                *((name,) if _is_name(name) else ()),
                *(cluster.internal_name(group) for group in host.groups),
                *((host.address,) if _is_name(host.address) else ()),
            ),
            addresses=() if _is_name(host.address) else (host.address,),
        )
        for name, host in cluster.hosts.items()
    }


def _is_loopback(text: str) -> bool:
    if _is_name(text):
        return False
    address = ipaddress.ip_address(text)
    return address.is_loopback or address.is_unspecified  # a connection to 0.0.0.0 stays on the host


def _is_name(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return True
    return False
