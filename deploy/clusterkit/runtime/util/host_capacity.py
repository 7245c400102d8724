"""Measures a host's free disk space, free memory and load."""

from __future__ import annotations

import os

from clusterkit.runtime.util import memory

_KIB = 1024
#: A filesystem counts as full below both limits. The share keeps a small, empty one from counting.
FULL_BYTES = 100 * _KIB * _KIB
FULL_SHARE = 0.02


def is_full(free: int, size: int) -> bool:
    """Return whether ``free`` bytes is below both 100 MiB and 2 % of the filesystem's ``size`` in bytes."""
    return free < min(FULL_BYTES, FULL_SHARE * size)


def measure() -> dict[str, float]:
    """Return free and total disk space and memory in bytes, and the 1-minute load average per core.

    Of the two filesystems that hold ``$CLUSTERKIT_HOME`` and /var/log, the fuller one is reported.
    """
    places = (os.environ.get("CLUSTERKIT_HOME", "/"), "/var/log")
    disks = [os.statvfs(place) for place in filter(os.path.exists, places)]  # an image may have no /var/log
    disk = min(disks, key=lambda disk: disk.f_bavail / max(disk.f_blocks, 1))
    host = memory.of_host()
    return {
        "disk_free_bytes": disk.f_bavail * disk.f_frsize,
        "disk_size_bytes": disk.f_blocks * disk.f_frsize,
        "memory_available_bytes": host["MemAvailable"] * _KIB,
        "memory_size_bytes": host["MemTotal"] * _KIB,
        "load": os.getloadavg()[0] / (os.cpu_count() or 1),
    }
