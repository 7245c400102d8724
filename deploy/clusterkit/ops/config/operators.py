"""Decide which control machines the firewall allows to connect.

If the inventory sets `operator_networks`, only those networks are allowed. Otherwise each deployment adds its
control machine's address to those already allowed, so that it never locks out another operator.
"""

from __future__ import annotations

import ipaddress
from typing import TYPE_CHECKING

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.config import network

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from clusterkit.ops.config.host_requirements import HostFacts
    from clusterkit.ops.inventory.model import Cluster


def wanted(cluster: Cluster, hosts: Mapping[str, HostFacts]) -> list[str]:
    """Return the addresses and networks from which the firewall should allow operators to connect.

    These are the inventory's `operator_networks`, if set. Otherwise they are this machine's address plus the
    addresses already allowed, both taken from the facts in ``hosts``.
    """
    if cluster.operator_networks:
        return list(cluster.operator_networks)
    found = _guarded(cluster, hosts).values()
    return sorted(
        {address for facts in found for address in (*facts.operators, facts.control_address) if address}
    )


def check(cluster: Cluster, hosts: Mapping[str, HostFacts]) -> None:
    """Raise PreflightError if the inventory's `operator_networks` would lock out this machine."""
    allowed = wanted(cluster, hosts)
    for host, facts in _guarded(cluster, hosts).items():
        if not admits(allowed, facts.control_address):
            raise PreflightError(
                f"this machine connects to {host} from {facts.control_address}, which is not in"
                f" operator_networks ({', '.join(allowed)}), so the firewall would lock this machine out;"
                " nothing was changed",
                next_step=remedy(cluster, facts.control_address),
            )


def admits(networks: Iterable[str], address: str) -> bool:
    """Return whether a firewall that allows ``networks`` accepts a connection from ``address``.

    An empty or loopback address means a local connection, which is always accepted.
    """
    if not address:
        return True
    own = ipaddress.ip_address(address)
    return own.is_loopback or any(own in ipaddress.ip_network(network) for network in networks)


def remedy(cluster: Cluster, address: str) -> str:
    """Return advice on how to get access, for an operator whose IP ``address`` the firewall blocks."""
    up = cluster.command("cluster up")
    if admits(cluster.operator_networks, address):
        return f"operator_networks includes this address; to update the firewall, run {up}"
    return (
        f"connect from an admitted network, or list {address} and the other operators' networks in the"
        f" inventory's operator_networks, then run {up}"
    )


def _guarded(cluster: Cluster, hosts: Mapping[str, HostFacts]) -> dict[str, HostFacts]:
    """Return those ``hosts`` that have a firewall rule for connections from the control machine."""
    rules = network.firewall(cluster)
    return {name: facts for name, facts in hosts.items() if any(rule["control"] for rule in rules[name])}
