"""How much memory a process has, and how much there is and is left."""

from __future__ import annotations

import os
import re
from pathlib import Path

_KIB = 1024


def resident(pid: int) -> int:
    """Return the KiB of memory that a process has now (`RSS`), with what it shares; 0 when it is gone."""
    try:
        pages = int(Path(f"/proc/{pid}/statm").read_text(encoding="ascii").split()[1])
    except OSError:
        return 0
    return pages * os.sysconf("SC_PAGE_SIZE") // _KIB


def of_host() -> dict[str, int]:
    """Return the host's memory in KiB, by the kernel's names: `MemTotal`, `MemAvailable` and others."""
    said = re.findall(r"(\w+): +(\d+)", Path("/proc/meminfo").read_text(encoding="ascii"))
    return {name: int(kib) for name, kib in said}


def available() -> int:
    """Return the KiB of memory that is left: of the host, or of this service if that is less."""
    free = of_host()["MemAvailable"]
    try:
        group = Path("/proc/self/cgroup").read_text(encoding="utf-8").partition("0::/")[2].strip()
        folder = Path("/sys/fs/cgroup") / group
        limit = (folder / "memory.max").read_text(encoding="ascii").strip()
        # Without the files that it has read, which make room.
        used = re.search(r"^anon (\d+)", (folder / "memory.stat").read_text(encoding="ascii"), re.MULTILINE)
    except OSError:  # an older kernel, or a container that hides it
        return free
    return min(free, (int(limit) - int(used[1])) // _KIB) if used and limit != "max" else free
