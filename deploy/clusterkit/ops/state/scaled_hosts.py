"""The worker hosts that `cluster-autoscale` added, and what its next run has to know.

Hosts are in a file of the inventory, so that every command and Ansible know of them. The rest is on the
control machine.
"""

from __future__ import annotations

import math
import time
from typing import TYPE_CHECKING, Final

import yaml

from clusterkit.ops.inventory.loader import SCALED_FILE
from clusterkit.ops.state.vault import write_private

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from pathlib import Path

    from clusterkit.ops.inventory.model import Cluster

#: Seconds without a run after which what the last one saw says nothing any more.
_GAP: Final = 2 * 3_600
_HEAD: Final = (
    "# Written by `make cluster-autoscale`. To take a host out: make cluster-autoscale REMOVE=...\n"
)


def addresses(cluster: Cluster) -> dict[str, str]:
    """Return the address of each host that was added, the oldest first."""
    return {host: cluster.hosts[host].address for host in cluster.scaled_hosts}


def write(cluster: Cluster, hosts: Mapping[str, str]) -> None:
    """Have the inventory name these added hosts, given with their addresses; called with the lock held."""
    file = cluster.directory / SCALED_FILE
    if not hosts:
        file.unlink(missing_ok=True)
        return
    group = {"workers": {"hosts": {host: {"ansible_host": address} for host, address in hosts.items()}}}
    write_private(file, (_HEAD + yaml.safe_dump(group, sort_keys=False)).encode())


def unfinished(cluster: Cluster) -> list[str]:
    """Return the hosts that have not quite joined, or not quite left: there may be a machine for each."""
    try:
        return _unfinished(cluster).read_text(encoding="utf-8").split()
    except FileNotFoundError:
        return []


def begin(cluster: Cluster, hosts: Iterable[str]) -> None:
    """Note that ``hosts`` are to be removed unless `finish` follows; called with the lock held."""
    write_private(_unfinished(cluster), "\n".join(dict.fromkeys([*unfinished(cluster), *hosts])).encode())


def finish(cluster: Cluster, hosts: Iterable[str]) -> None:
    """Note that ``hosts`` work, or that nothing is left of them; called with the lock held."""
    if left := set(unfinished(cluster)).difference(hosts):
        write_private(_unfinished(cluster), "\n".join(sorted(left)).encode())
    else:
        _unfinished(cluster).unlink(missing_ok=True)


def spare_for(cluster: Cluster, host: str) -> float:
    """Return for how many seconds every run has found that ``host`` is not needed."""
    try:
        named, since, last = _spare(cluster).read_text(encoding="utf-8").split()
    except (FileNotFoundError, ValueError):
        return 0.0
    now = time.time()
    return now - float(since) if named == host and now - float(last) < _GAP else 0.0


def note_spare(cluster: Cluster, host: str) -> None:
    """Note that this run has found that ``host`` is not needed; without a name, that all are."""
    now = time.time()
    _spare(cluster).write_text(host and f"{host} {now - spare_for(cluster, host)} {now}", encoding="utf-8")


def failed_before(cluster: Cluster) -> float:
    """Return how many seconds ago hosts failed to join; infinite if the last ones joined."""
    return time.time() - _failed(cluster).stat().st_mtime if _failed(cluster).exists() else math.inf


def note_join(cluster: Cluster, *, failed: bool) -> None:
    """Note what came of adding hosts; called with the lock held."""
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
