"""Finds a host's usable cores and memory, within cgroup limits. `root` contains `proc` and `sys`.

Ansible modules use this file through a symlink, so import only the standard library.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path

_MIB = 1024 * 1024
# cgroup v1 reports "unlimited" as the largest possible number of pages.
_NO_LIMIT = 1 << 60


def cores_of(root: Path) -> int:
    """Return how many whole cores this process may use, at least 1."""
    allowed = len(os.sched_getaffinity(0))
    quotas = [quota for group in _groups(root, "cpu") if (quota := _quota(group))]
    return max(int(min([allowed, *quotas])), 1)


def memory_of(root: Path) -> tuple[int, int]:
    """Return the total and the available memory in MiB."""
    fields = dict(line.split(":", 1) for line in (root / "proc/meminfo").read_text().splitlines())
    total, available = (int(fields[name].split()[0]) * 1024 for name in ("MemTotal", "MemAvailable"))
    for group in _groups(root, "memory"):
        limit = _number(group / "memory.max") or _number(group / "memory.limit_in_bytes")
        if limit and limit < _NO_LIMIT:
            used = _number(group / "memory.current") or _number(group / "memory.usage_in_bytes") or 0
            total, available = min(total, limit), min(available, max(limit - used, 0))
    return total // _MIB, available // _MIB


def _groups(root: Path, controller: str) -> list[Path]:
    """Return the directories of this process's cgroup (v1 or v2) and of all its parent cgroups."""
    folders = []
    for line in read_text(root / "proc/self/cgroup").splitlines():
        _, controllers, path = line.split(":", 2)
        if controllers and controller not in controllers.split(","):
            continue
        # v1 is mounted as `cpu` or `cpu,cpuacct`, possibly through a symlink. v2 has no controller name.
        top = root / "sys/fs/cgroup" / controllers
        inside = top / path.lstrip("/")
        folders += [inside, *(above for above in inside.parents if above == top or top in above.parents)]
    return folders


def _quota(group: Path) -> float | None:
    quota, _, period = read_text(group / "cpu.max").partition(" ")
    if not period:
        quota, period = read_text(group / "cpu.cfs_quota_us"), read_text(group / "cpu.cfs_period_us")
    try:
        return int(quota) / int(period) if int(quota) > 0 else None
    except ValueError:  # "max", or no such file
        return None


def _number(path: Path) -> int | None:
    text = read_text(path)
    return int(text) if text.isdigit() else None


def read_text(path: Path) -> str:
    """Return the stripped content of a file, or an empty string if the file cannot be read."""
    try:
        return path.read_text().strip()
    except OSError:
        return ""
