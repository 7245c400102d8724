#!/usr/bin/python
"""Ansible module: report the CPU cores and memory available to worker nodes on a host.

Returns `cores` (the CPU affinity, capped by the cgroup quota and rounded down), `host_cores`, `load`, and in
MiB `memory` (capped by the cgroup limit) and `memory_available`. Supports cgroup v1 and v2.

With `seconds`, it also samples usage from `start` to `end` (the host's Unix time). `busy` is the average
number of cores in use on the host. `used` has, for each running service of `processes` (name -> process ID)
with its descendants, the average `cores`, the `memory` (proportional set size) and the number of `processes`.
"""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Any

from ansible.module_utils.basic import AnsibleModule
from ansible.module_utils.clusterkit_capacity import cores_of, memory_of, read_text

DOCUMENTATION = """
module: host_resources
short_description: Report a host's CPU cores and memory
description:
  - Respects cgroup limits, and can sample what each service uses. Changes nothing.
  - Internal to clusterkit. The docstring of its source file has the details.
"""

# Fields of /proc/PID/stat, counted from after the name: the parent ID, and CPU times including children's.
_PARENT, _TIMES = 1, slice(11, 15)


def process_tree(root: Path, process: int) -> list[int]:
    """Return the PIDs of `process` and its descendants, or an empty list if `process` is not running."""
    children: dict[int, list[int]] = {}
    for path in (root / "proc").glob("[0-9]*/stat"):
        if fields := _fields(path):
            children.setdefault(int(fields[_PARENT]), []).append(int(path.parent.name))
    tree = [process] if (root / f"proc/{process}").exists() else []
    for parent in tree:
        tree += children.get(parent, [])
    return tree


def cpu_seconds(root: Path, processes: list[int]) -> float:
    """Return the CPU seconds used by `processes`, including their exited children."""
    stats = [_fields(root / f"proc/{process}/stat") for process in processes]
    ticks = sum(int(field) for fields in stats if fields for field in fields[_TIMES])
    return ticks / os.sysconf("SC_CLK_TCK")


def host_cpu_seconds(root: Path) -> float:
    """Return the CPU seconds that the host has used since boot."""
    user, nice, system, _, _, irq, softirq, steal = map(int, read_text(root / "proc/stat").split()[1:9])
    return (user + nice + system + irq + softirq + steal) / os.sysconf("SC_CLK_TCK")


def _pss(path: Path) -> int:
    sizes = [line.split()[1] for line in read_text(path).splitlines() if line.startswith("Pss:")]
    return int(sizes[0]) if sizes else 0


def _fields(path: Path) -> list[str]:
    """Return the fields of /proc/PID/stat that follow the process name."""
    text: str = read_text(path)
    return text.rpartition(")")[2].split()


def sample_usage(root: Path, seconds: float, processes: dict[str, int]) -> dict[str, Any]:
    """Measure for `seconds`: the host's CPU usage, and the CPU and memory usage of each process tree."""
    before = {name: cpu_seconds(root, process_tree(root, process)) for name, process in processes.items()}
    busy, started_at, started = host_cpu_seconds(root), time.time(), time.monotonic()
    time.sleep(seconds)
    elapsed = time.monotonic() - started
    used = {}
    for name, process in processes.items():
        if tree := process_tree(root, process):
            used[name] = {
                "cores": round(max(cpu_seconds(root, tree) - before[name], 0) / elapsed, 3),
                "memory": sum(_pss(root / f"proc/{member_pid}/smaps_rollup") for member_pid in tree) // 1024,
                "processes": len(tree),
            }
    return {
        "start": started_at,
        "end": started_at + elapsed,
        "busy": round((host_cpu_seconds(root) - busy) / elapsed, 2),
        "used": used,
    }


def resources(root: Path) -> dict[str, Any]:
    """Return the host's cores, memory and load averages."""
    total, available = memory_of(root)
    return {
        "cores": cores_of(root),
        "host_cores": os.cpu_count() or 1,
        "memory": total,
        "memory_available": available,
        "load": [float(word) for word in (root / "proc/loadavg").read_text().split()[:3]],
    }


def main() -> None:
    """Run the module."""
    module = AnsibleModule(
        argument_spec={
            "seconds": {"type": "float", "default": 0},
            "processes": {"type": "dict", "default": {}},
            "root": {"type": "path", "default": "/"},
        },
        supports_check_mode=True,
    )
    options, root = module.params, Path(module.params["root"])
    measured = resources(root)
    if options["seconds"]:
        measured |= sample_usage(
            root, options["seconds"], {name: int(pid) for name, pid in options["processes"].items()}
        )
    module.exit_json(changed=False, **measured)


if __name__ == "__main__":
    main()
