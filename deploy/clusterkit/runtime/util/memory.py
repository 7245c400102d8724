"""Reads the memory use of a process, its cgroup and the host."""

from __future__ import annotations

import os
import re
from pathlib import Path

_KIB = 1024


def resident(pid: int) -> int:
    """Return a process's RSS in KiB, including shared pages, or 0 if the process has exited."""
    try:
        # A third of the system calls of `Path.read_text`. In a pool of threads, each one gives up the GIL.
        file = os.open(f"/proc/{pid}/statm", os.O_RDONLY)
        try:
            pages = int(os.read(file, _KIB).split()[1])
        finally:
            os.close(file)
    except OSError:
        return 0
    return pages * os.sysconf("SC_PAGE_SIZE") // _KIB


def of_host() -> dict[str, int]:
    """Return the fields of /proc/meminfo, such as `MemTotal` and `MemAvailable`, in KiB."""
    entries = re.findall(r"(\w+): +(\d+)", Path("/proc/meminfo").read_text(encoding="ascii"))
    return {name: int(kib) for name, kib in entries}


def available() -> int:
    """Return the available memory in KiB: the lesser of what the host and this process's cgroup have left."""
    free = of_host()["MemAvailable"]
    try:
        group = Path("/proc/self/cgroup").read_text(encoding="utf-8").partition("0::/")[2].strip()
        folder = Path("/sys/fs/cgroup") / group
        limit = (folder / "memory.max").read_text(encoding="ascii").strip()
        # Anonymous memory only: the page cache can be reclaimed.
        used = re.search(r"^anon (\d+)", (folder / "memory.stat").read_text(encoding="ascii"), re.MULTILINE)
    except OSError:  # an older kernel, or a container that hides it
        return free
    return min(free, (int(limit) - int(used[1])) // _KIB) if used and limit != "max" else free
