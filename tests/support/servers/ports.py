"""Finds free ports on 127.0.0.1 for servers that bind them later."""

from __future__ import annotations

import fcntl
import itertools
import os
import random
import socket
import tempfile

#: Above the clusters' ports, and below the ephemeral ports, which an outgoing connection could take.
_RANGE = range(30_000, 32_700)
#: Each call continues where the last one stopped, because a port that it returned may not be bound yet.
_CANDIDATES = itertools.cycle(random.sample(_RANGE, len(_RANGE)))
#: A process locks the byte at the offset of each port that it has returned, so that other processes skip it.
_LOCKS = os.open(
    f"{tempfile.gettempdir()}/clusterkit-test-ports-{os.getuid()}", os.O_RDWR | os.O_CREAT, 0o600
)
#: Only the latest ports stay locked, or a long run would use up the range.
_MAX_LOCKED = 100
_locked: list[int] = []


def free_ports(count: int) -> list[int]:
    """Return ``count`` distinct ports that are free, and that no other process has just been given."""
    found: list[int] = []
    for port in itertools.islice(_CANDIDATES, len(_RANGE)):
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind(("127.0.0.1", port))
                fcntl.lockf(_LOCKS, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, port)
            except OSError:
                continue
        _locked.append(port)
        if len(_locked) > _MAX_LOCKED:
            fcntl.lockf(_LOCKS, fcntl.LOCK_UN, 1, _locked.pop(0))
        found.append(port)
        if len(found) == count:
            return found
    raise OSError(f"no {count} ports are free from {_RANGE.start} to {_RANGE.stop}")
