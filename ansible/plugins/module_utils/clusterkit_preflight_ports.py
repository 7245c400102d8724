"""Check that the services can listen on their ports. This runs on Python 3.9."""

from __future__ import annotations

import errno
import socket
from collections.abc import Iterator, Mapping
from typing import Any

from ansible.module_utils.clusterkit_preflight import Host, Problem
from ansible.module_utils.clusterkit_processes import (
    Listener,
    belongs_to,
    describe,
    home_of,
    listeners,
    overlaps,
    socket_owners,
)


def check_ports(host: Host, ports: list[Mapping[str, Any]]) -> Iterator[Problem]:
    """Yield a problem for each port that is in use, cannot be bound, or is assigned twice."""
    table = listeners()
    taken = {
        (entry["address"], entry["port"]): next(
            (item for item in table if item.port == entry["port"] and overlaps(item, entry["address"])), None
        )
        for entry in ports
    }
    owners = socket_owners(item.inode for item in taken.values() if item)
    wanted: dict[tuple[str, int], str] = {}
    other_clusters: dict[str, list[Mapping[str, Any]]] = {}
    for entry in ports:
        place = (entry["address"], entry["port"])
        first = wanted.setdefault(place, entry["variable"])
        if first != entry["variable"]:
            what = f"port {place[1]} on {place[0]} is assigned to both `{first}` and `{entry['variable']}`"
            yield Problem(what, f"{host.set_variable(entry['variable'])} to another port", entry["variable"])
            continue
        listener = taken[place]
        owner = owners.get(listener.inode, 0) if listener else 0
        home = home_of(owner) if owner else None
        if home and home != host.home:
            other_clusters.setdefault(home, []).append(entry)
        elif not (owner and belongs_to(owner, host.home)):
            yield from check_port(host, entry, describe_owner(listener, owner))
    for home, entries in other_clusters.items():
        places = ", ".join(f"{entry['port']} ({entry['service']})" for entry in entries)
        what = f"these ports are taken by the cluster in {home}: {places}"
        variable = "port_base" if len(entries) > 1 else entries[0]["variable"]
        yield Problem(what, f"{host.set_variable(variable)} to another value, or stop that cluster", variable)


def check_port(host: Host, entry: Mapping[str, Any], held: str) -> Iterator[Problem]:
    """Yield a problem if a service cannot bind its port. `entry` has the service, address and port.

    `held` is a phrase for the error message that describes the process already using the port.
    """
    error = bind_error(entry["address"], entry["port"])
    if not error:
        return
    place = f"port {entry['port']} on {entry['address']}, for {entry['service']},"
    change = f"{host.set_variable(entry['variable'])} to a free port"
    if error.errno == errno.EADDRNOTAVAIL:
        what = f"the address {entry['address']}, for {entry['service']}, does not belong to this host"
        change = f"set `{host.address_variable}` of this host to one of its addresses"
        yield Problem(what, change, host.address_variable)
    elif error.errno == errno.EADDRINUSE:
        yield Problem(f"{place} is taken {held}", f"stop that process, or {change}", entry["variable"])
    else:
        yield Problem(f"{place} cannot be used: {error.strerror}", change, entry["variable"])


def bind_error(address: str, port: int) -> OSError | None:
    """Try to listen on `address` and `port`. Return the error if that fails."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_STREAM) as server:
            # The cluster's servers set this too, so connections in TIME_WAIT do not block the port.
            server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            server.bind((address, port))
            server.listen(1)
    except OSError as error:
        return error
    return None


def describe_owner(listener: Listener | None, owner: int) -> str:
    """Return a phrase that describes the process that holds a port."""
    if owner:
        process = describe(owner)
        return f"by process {owner} ({process.command[:80] if process else 'which has just exited'})"
    if listener:
        return "by a process of another user"
    return "(by a connection, or a process that this user cannot see)"
