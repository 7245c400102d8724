"""Decide which control machines the firewall allows to connect.

If the inventory sets `operator_networks`, only those networks are allowed. Otherwise each deployment adds its
control machine's address to those already allowed, so that it never locks out another operator. A bastion's
address is not added: that would admit all of its users, and commands reach the servers through SSH anyway.
"""

import ipaddress
lazy from collections.abc import Iterable, Mapping

from clusterkit.ops.config import network
lazy from clusterkit.ops.config.host_requirements import HostFacts
lazy from clusterkit.ops.inventory.model import Cluster


def wanted(cluster: Cluster, hosts: Mapping[str, HostFacts]) -> list[str]:
    """Return the addresses and networks from which the firewall should allow operators to connect.

    These are the inventory's `operator_networks`, if set. Otherwise they are this machine's address plus the
    addresses already allowed, both taken from the facts in ``hosts``.
    """
    if cluster.operator_networks:
        return list(cluster.operator_networks)
    guarded = _guarded(cluster, hosts).values()
    own = {facts.control_address for facts in guarded if facts.control_address and not facts.proxied}
    return sorted(own.union(*(facts.operators for facts in guarded)))


def excluding(cluster: Cluster, hosts: Mapping[str, HostFacts]) -> list[str]:
    """Return the ``hosts`` whose firewall this machine will not pass directly after a deployment."""
    allowed = wanted(cluster, hosts)
    return [
        host
        for host, facts in _guarded(cluster, hosts).items()
        if facts.proxied or not admits(allowed, facts.control_address)
    ]


def may_open(facts: HostFacts) -> bool:
    """Return whether a deployment may open a host's firewall that blocks this machine now."""
    if not (facts.running or facts.operators):  # a new host has no firewall
        return False
    return not admits(facts.operators, facts.control_address)


def admits(networks: Iterable[str], address: str) -> bool:
    """Return whether a firewall that allows ``networks`` accepts a connection from ``address``.

    An empty or loopback address means a local connection, which is always accepted.
    """
    if not address:
        return True
    own = ipaddress.ip_address(address)
    return own.is_loopback or any(own in ipaddress.ip_network(network) for network in networks)


def _guarded(cluster: Cluster, hosts: Mapping[str, HostFacts]) -> dict[str, HostFacts]:
    """Return those ``hosts`` that have a firewall rule for connections from the control machine."""
    rules = network.firewall(cluster)
    return {name: facts for name, facts in hosts.items() if any(rule["control"] for rule in rules[name])}
