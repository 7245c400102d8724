"""Maintains a cluster's block of host names in /etc/hosts."""

from __future__ import annotations

import socket
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping


class HostsFileError(Exception):
    """The cluster's block in /etc/hosts has invalid marker lines, or its names do not resolve."""


def begin_marker(cluster: str) -> str:
    """Return the comment line that starts the cluster's block in /etc/hosts."""
    return f"# BEGIN clusterkit {cluster}"


def end_marker(cluster: str) -> str:
    """Return the comment line that ends the cluster's block in /etc/hosts."""
    return f"# END clusterkit {cluster}"


def block(cluster: str, entries: Iterable[Mapping[str, str]]) -> str:
    """Return the cluster's block for /etc/hosts, or an empty string if there are no `entries`."""
    lines = [f"{entry['address']} {entry['name']}\n" for entry in entries]
    return "".join([f"{begin_marker(cluster)}\n", *lines, f"{end_marker(cluster)}\n"]) if lines else ""


def with_block(text: str, cluster: str, wanted: str) -> str:
    """Return the hosts file `text` with the cluster's block set to `wanted`. A new block is appended.

    Raises:
        HostsFileError: A marker line is missing, duplicated or out of order.
    """
    lines = text.splitlines(keepends=True)
    starts = [number for number, line in enumerate(lines) if line.strip() == begin_marker(cluster)]
    ends = [number for number, line in enumerate(lines) if line.strip() == end_marker(cluster)]
    if not starts and not ends:
        gap = "" if not text or text.endswith("\n") or not wanted else "\n"
        return text + gap + wanted
    if len(starts) != 1 or len(ends) != 1 or ends[0] < starts[0]:
        raise HostsFileError(
            f"expected the lines {begin_marker(cluster)!r} and {end_marker(cluster)!r} once each,"
            " in this order. Remove the damaged block"
        )
    return "".join(lines[: starts[0]]) + wanted + "".join(lines[ends[0] + 1 :])


def check_names(entries: Iterable[Mapping[str, str]]) -> None:
    """Raise HostsFileError unless each name resolves to its address on this host."""
    for entry in entries:
        try:
            found = {
                str(item[4][0]) for item in socket.getaddrinfo(entry["name"], None, type=socket.SOCK_STREAM)
            }
        except OSError as error:
            found = {str(error.strerror or error)}
        if entry["address"] not in found:
            raise HostsFileError(
                f"{entry['name']} should resolve to {entry['address']}, but got: {', '.join(sorted(found))}."
                " Put `files` first in the `hosts:` line of /etc/nsswitch.conf"
            )
