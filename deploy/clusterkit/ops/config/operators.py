"""Decide which control machines the firewall admits.

With `operator_networks`, the rules depend on the inventory alone. Without that key, each deployment adds its
own address to those that the hosts already admit. Either way, no operator displaces another.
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
    """Return the operators' addresses and networks for the firewall. ``hosts`` has preflight facts."""
    if cluster.operator_networks:
        return list(cluster.operator_networks)
    found = _guarded(cluster, hosts).values()
    return sorted({one for facts in found for one in (*facts.operators, facts.control_address) if one})


def check(cluster: Cluster, hosts: Mapping[str, HostFacts]) -> None:
    """Raise PreflightError if the inventory's `operator_networks` would lock out this machine."""
    allowed = wanted(cluster, hosts)
    for host, facts in _guarded(cluster, hosts).items():
        if not admits(allowed, facts.control_address):
            raise PreflightError(
                f"this machine connects to {host} from {facts.control_address}, which is not in"
                f" operator_networks ({', '.join(allowed)}); nothing was changed",
                next_step=remedy(cluster, facts.control_address),
            )


def admits(networks: Iterable[str], address: str) -> bool:
    """Return whether ``address`` is in ``networks``, or is the host itself (empty or loopback)."""
    if not address:
        return True
    own = ipaddress.ip_address(address)
    return own.is_loopback or any(own in ipaddress.ip_network(one) for one in networks)


def remedy(cluster: Cluster, address: str) -> str:
    """Return the next step for an operator whose ``address`` the firewall does not admit."""
    up = cluster.make("cluster-up")
    if admits(cluster.operator_networks, address):
        return f"operator_networks includes this address; to update the firewall, run {up}"
    return (
        f"connect from an admitted network, or list {address} and the other operators' networks in the"
        f" inventory's operator_networks, then run {up}"
    )


def _guarded(cluster: Cluster, hosts: Mapping[str, HostFacts]) -> dict[str, HostFacts]:
    """Return the ``hosts`` on which the firewall guards a port that operators use."""
    rules = network.firewall(cluster)
    return {name: facts for name, facts in hosts.items() if any(one["control"] for one in rules[name])}
