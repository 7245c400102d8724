"""Describe the machine and the commit that a benchmark ran on."""

from __future__ import annotations

import os
import platform
import subprocess
import time
from importlib import metadata
from pathlib import Path

from clusterkit.ops.inventory.model import Cluster
from clusterkit.ops.remote import session
from tests.benchmarks.processes import MeasureError

_PACKAGES = ("celery", "kombu", "amqp", "dramatiq", "pika", "taskiq", "taskiq-aio-pika", "aio-pika", "ppft")


def hardware(root: Path) -> dict[str, str]:
    """Return the date, the commit, the CPU, the memory and the operating system."""
    return {
        "date": time.strftime("%Y-%m-%d"),
        "kit": _commit(root),
        "processor": f"{len(os.sched_getaffinity(0))} cores, {_processor()}",
        "memory": f"{os.sysconf('SC_PAGE_SIZE') * os.sysconf('SC_PHYS_PAGES') / 2**30:.0f} GiB",
        "system": f"Linux {platform.release().partition('-')[0]}, Python {platform.python_version()}",
    }


def describe(cluster: Cluster, root: Path) -> dict[str, str]:
    """Return the hardware, the software versions and the load average."""
    rabbitmq = session.monitor(cluster).version()
    return {
        **hardware(root),
        "broker": f"RabbitMQ {rabbitmq}, one node, on the same cores",
        "load before": f"{os.getloadavg()[1]:.1f} (5-minute average)",
        "packages": ", ".join(f"{name} {metadata.version(name)}" for name in _PACKAGES),
    }


def _processor() -> str:
    lines = Path("/proc/cpuinfo").read_text(encoding="utf-8").splitlines()
    names = [line.partition(":")[2].strip() for line in lines if line.startswith("model name")]
    return names[0] if names else platform.machine()


def measured(there: dict[str, str]) -> str:
    """Return the line below a table that gives the date and the machine."""
    others = (f"{name}: {value}" for name, value in there.items() if name != "date")
    return f"Measured: {'; '.join([there['date'], *others])}."


def refuse_changed(root: Path) -> None:
    """Require a clean checkout, so that published results can be reproduced.

    Raises:
        MeasureError: There are uncommitted changes outside docs/.
    """
    if _changed(root):
        raise MeasureError(
            f"WRITE=yes needs a clean checkout, but {root} has changes: commit first (git status)"
        )


def _commit(root: Path) -> str:
    commit = _git(root, "describe", "--always").strip() or "no git checkout"
    return f"{commit}-dirty" if _changed(root) else commit


def _changed(root: Path) -> bool:
    # Ignore docs/, which an earlier benchmark may have just updated.
    return bool(_git(root, "diff", "--name-only", "HEAD", "--", ".", ":(exclude)docs"))


def _git(root: Path, *arguments: str) -> str:
    return subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True, check=False).stdout
