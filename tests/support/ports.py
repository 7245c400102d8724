"""Finds free ports on 127.0.0.1 for servers that bind them later."""

from __future__ import annotations

import itertools
import random
import socket

#: Above the clusters' ports, and below the ephemeral ports, which an outgoing connection could take.
_RANGE = range(30_000, 32_700)
#: Each call continues where the last one stopped, because a port that it returned may not be bound yet.
_CANDIDATES = itertools.cycle(random.sample(_RANGE, len(_RANGE)))


def free_ports(count: int) -> list[int]:
    """Return ``count`` distinct ports that are currently free."""
    found: list[int] = []
    for port in itertools.islice(_CANDIDATES, len(_RANGE)):
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
        found.append(port)
        if len(found) == count:
            return found
    raise OSError(f"no {count} ports are free from {_RANGE.start} to {_RANGE.stop}")
