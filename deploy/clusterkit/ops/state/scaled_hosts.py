"""The worker hosts that `cluster-autoscale` added, and the state that it keeps between runs.

The hosts are listed in an inventory file, so that Ansible sees them. Other state is in the cluster's state
directory. All functions that write, except `record_spare`, require the cluster lock.
"""

from __future__ import annotations

import math
import time
from typing import TYPE_CHECKING, Final

import yaml

from clusterkit.ops.inventory.loader import SCALED_FILE
from clusterkit.ops.state import shared
from clusterkit.ops.state.vault import write_private

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from pathlib import Path

    from clusterkit.ops.inventory.model import Cluster

#: Seconds after which the observation of the previous run is discarded.
_STALE_AFTER: Final = 2 * 3_600
_HEADER: Final = (
    "# Written by `make cluster-autoscale`. To take a host out: make cluster-autoscale REMOVE=...\n"
)


def addresses(cluster: Cluster) -> dict[str, str]:
    """Return host -> address for the hosts that autoscaling added, oldest first."""
    return {host: cluster.hosts[host].address for host in cluster.scaled_hosts}


def write(cluster: Cluster, hosts: Mapping[str, str]) -> None:
    """Replace the inventory's list of autoscaled hosts with ``hosts`` (name -> address)."""
    file = cluster.directory / SCALED_FILE
    group = {"workers": {"hosts": {host: {"ansible_host": address} for host, address in hosts.items()}}}
    if hosts:
        write_private(file, (_HEADER + yaml.safe_dump(group, sort_keys=False)).encode())
    else:
        file.unlink(missing_ok=True)
    shared.push(cluster)


def unfinished(cluster: Cluster) -> list[str]:
    """Return the hosts whose addition or removal is incomplete; their machines may still exist."""
    try:
        return _unfinished(cluster).read_text(encoding="utf-8").split()
    except FileNotFoundError:
        return []


def start(cluster: Cluster, hosts: Iterable[str]) -> None:
    """Record that the autoscaler has started to add or remove ``hosts``.

    Call `finish` afterwards. Otherwise the next autoscaler run treats these hosts as leftovers of an
    interrupted run, and destroys them.
    """
    write_private(_unfinished(cluster), "\n".join(dict.fromkeys([*unfinished(cluster), *hosts])).encode())
    shared.push(cluster)


def finish(cluster: Cluster, hosts: Iterable[str]) -> None:
    """Record that the addition or removal of ``hosts`` is complete."""
    if left := set(unfinished(cluster)).difference(hosts):
        write_private(_unfinished(cluster), "\n".join(sorted(left)).encode())
    else:
        _unfinished(cluster).unlink(missing_ok=True)
    shared.push(cluster)


def spare_for(cluster: Cluster, host: str) -> float:
    """Return the number of seconds for which the autoscaler has continuously found ``host`` unneeded."""
    try:
        named, since, last = _spare(cluster).read_text(encoding="utf-8").split()
    except (FileNotFoundError, ValueError):
        return 0.0
    now = time.time()
    return now - float(since) if named == host and now - float(last) < _STALE_AFTER else 0.0


def record_spare(cluster: Cluster, host: str) -> None:
    """Record that the autoscaler found ``host`` unneeded. An empty name means all hosts are needed."""
    now = time.time()
    _spare(cluster).write_text(host and f"{host} {now - spare_for(cluster, host)} {now}", encoding="utf-8")


def seconds_since_failure(cluster: Cluster) -> float:
    """Return the seconds since the last attempt to add hosts failed, or infinity if it did not fail."""
    return time.time() - _failed(cluster).stat().st_mtime if _failed(cluster).exists() else math.inf


def record_join(cluster: Cluster, *, failed: bool) -> None:
    """Record whether the latest attempt to add hosts failed."""
    if failed:
        _failed(cluster).touch()
    else:
        _failed(cluster).unlink(missing_ok=True)


def _unfinished(cluster: Cluster) -> Path:
    return cluster.state_dir / "autoscale.unfinished"


def _spare(cluster: Cluster) -> Path:
    return cluster.state_dir / "autoscale.spare"


def _failed(cluster: Cluster) -> Path:
    return cluster.state_dir / "autoscale.failed"
