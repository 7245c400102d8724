"""Generates the nftables table that protects a cluster's ports on a host."""

from __future__ import annotations

import ipaddress
import os
import socket
import struct
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    Network = ipaddress.IPv4Network | ipaddress.IPv6Network

# linux/netlink.h, linux/netfilter/nfnetlink.h and nf_tables.h
_NETLINK_NETFILTER = 12
_NLMSG_ERROR = 2
_NLM_F_REQUEST = 1
_GET_GENERATION = (10 << 8) | 16
_HEADER = struct.Struct("=IHHII")

CONFIG_DIRECTORY = "/etc/clusterkit"
# Starts the comment in the rules that lets the next deployment, from any machine, keep the operators.
_OPERATORS = "# Operators:"


def table(cluster: str) -> str:
    """Return the name of the cluster's nftables table."""
    return f"clusterkit_{cluster}"


def rules_file(cluster: str, directory: str = CONFIG_DIRECTORY) -> Path:
    """Return the path of the cluster's nft script."""
    return Path(directory, f"firewall-{cluster}.nft")


def admitted_operators(rules: Path) -> list[str]:
    """Return the operators' addresses and networks in the nft script `rules`; [] if it cannot be read."""
    try:
        return rules.read_text(encoding="utf-8").partition(_OPERATORS)[2].partition("\n")[0].split()
    except OSError:
        return []


def networks(sources: Iterable[str]) -> list[Network]:
    """Return `sources` as sorted IP networks. Omit networks inside another one: nft rejects overlaps."""
    # A link-local address has a %interface suffix.
    wanted = {ipaddress.ip_network(source.partition("%")[0]) for source in sources}
    outermost = [
        network
        for network in wanted
        if not any(
            network != other and network.version == other.version and network.subnet_of(other)  # type: ignore[arg-type]
            for other in wanted
        )
    ]
    return sorted(outermost, key=lambda network: (network.version, network))


def ruleset(cluster: str, openings: Iterable[Mapping[str, Any]], operators: Iterable[str] = ()) -> str:
    """Return an nft script that atomically replaces the cluster's nftables table, leaving other tables alone.

    Each of `openings` has a `port` and the `sources` that may connect to that port. If the opening's
    `control` key is true, the addresses and networks in `operators` may connect too.
    """
    name = table(cluster)
    openings = list(openings)
    admitted = [_short(network) for network in networks(operators)]
    rules = [rule for opening in openings for rule in _rules(opening, admitted)]
    ports = ", ".join(str(port) for port in sorted({opening["port"] for opening in openings}))
    lines = [
        "# Written by the role `host`; changes are lost at the next run.",
        " ".join([_OPERATORS, *admitted]),
        # Declare the table first: deleting a missing table is an error, but declaring an existing one is not.
        f"table inet {name}",
        f"delete table inet {name}",
        f"table inet {name} {{",
        "\tchain input {",
        "\t\ttype filter hook input priority filter; policy accept;",
        '\t\tiif "lo" accept',
        # Filter only new connections, so that replies to outgoing connections pass on any port.
        "\t\ttcp flags & (fin | syn | rst | ack) != syn accept",
        *(f"\t\t{rule}" for rule in rules),
        f"\t\ttcp dport {{ {ports} }} counter drop",
        "\t}",
        "}",
    ]
    return "\n".join(lines) + "\n"


def _rules(opening: Mapping[str, Any], operators: list[str]) -> Iterable[str]:
    control = operators if opening["control"] else []
    allowed = networks([*opening["sources"], *control])
    action = f'tcp dport {opening["port"]} accept comment "{opening["name"]}"'
    for version, family in ((4, "ip"), (6, "ip6")):
        sources = ", ".join(_short(network) for network in allowed if network.version == version)
        if sources:
            yield f"{family} saddr {{ {sources} }} {action}"


def _short(network: Network) -> str:
    return str(network.network_address if network.num_addresses == 1 else network)


def kernel_problem() -> str:
    """Return why nf_tables is unusable on this host, or an empty string. Requires root.

    Queries the kernel directly, because this runs before the nftables package is installed.
    """
    request = _HEADER.pack(_HEADER.size + 4, _GET_GENERATION, _NLM_F_REQUEST, 1, 0) + bytes(4)
    try:
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_NETFILTER) as connection:
            connection.settimeout(5)
            connection.send(request)
            response = connection.recv(4096)
    except OSError as error:
        return f"the kernel has no netfilter: {error.strerror or error}"
    if _HEADER.unpack_from(response)[1] != _NLMSG_ERROR:
        return ""
    (number,) = struct.unpack_from("=i", response, _HEADER.size)
    return f"the kernel's nf_tables cannot be used: {os.strerror(-number)}"
