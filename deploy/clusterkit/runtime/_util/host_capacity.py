"""Measures a host's free disk space, free memory and load."""

from __future__ import annotations

import os

from clusterkit.runtime._util import memory

_KIB = 1024
#: A filesystem counts as full below both limits. The share keeps a small, empty one from counting.
FULL_BYTES = 100 * _KIB * _KIB
FULL_SHARE = 0.02


def is_full(free: int, size: int) -> bool:
    """Return whether a filesystem of ``size`` bytes counts as full with ``free`` bytes left."""
    return free < min(FULL_BYTES, FULL_SHARE * size)


def measure() -> dict[str, float]:
    """Return free and total disk space and memory in bytes, and the 1-minute load average per core.

    The disk is the fuller of the filesystems of ``$CLUSTERKIT_HOME`` and /var/log.
    """
    disks = [os.statvfs(place) for place in (os.environ.get("CLUSTERKIT_HOME", "/"), "/var/log")]
    disk = min(disks, key=lambda one: one.f_bavail / max(one.f_blocks, 1))
    host = memory.of_host()
    return {
        "disk_free_bytes": disk.f_bavail * disk.f_frsize,
        "disk_size_bytes": disk.f_blocks * disk.f_frsize,
        "memory_available_bytes": host["MemAvailable"] * _KIB,
        "memory_size_bytes": host["MemTotal"] * _KIB,
        "load": os.getloadavg()[0] / (os.cpu_count() or 1),
    }
