"""The worker hosts that `host autoscale` added, and the state that it keeps between runs.

The hosts are listed in an inventory file, so that Ansible sees them. Other state is in the cluster's state
directory. All functions that write, except `record_spare`, require the cluster lock.
"""

from __future__ import annotations

import math
import time
from typing import TYPE_CHECKING, Final

import yaml

from clusterkit.ops.inventory.loader import SCALED_FILE
from clusterkit.ops.state.credentials.vault import write_private
from clusterkit.ops.state.sharing import shared

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from clusterkit.ops.inventory.model import Cluster

#: Seconds after which the observation of the previous run is discarded.
_STALE_AFTER: Final = 2 * 3_600
_UNFINISHED, _SPARE, _FAILED = "autoscale.unfinished", "autoscale.spare", "autoscale.failed"
_HEADER: Final = "# Written by `clusterkit host autoscale`. To take a host out, pass --remove HOST.\n"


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
        return (cluster.state_dir / _UNFINISHED).read_text(encoding="utf-8").split()
    except FileNotFoundError:
        return []


def start(cluster: Cluster, hosts: Iterable[str]) -> None:
    """Record that the autoscaler has started to add or remove ``hosts``.

    Call `finish` afterwards. Otherwise the next autoscaler run treats these hosts as leftovers of an
    interrupted run, and destroys them.
    """
    names = dict.fromkeys([*unfinished(cluster), *hosts])
    write_private(cluster.state_dir / _UNFINISHED, "\n".join(names).encode())
    shared.push(cluster)


def finish(cluster: Cluster, hosts: Iterable[str]) -> None:
    """Record that the addition or removal of ``hosts`` is complete."""
    if left := set(unfinished(cluster)).difference(hosts):
        write_private(cluster.state_dir / _UNFINISHED, "\n".join(sorted(left)).encode())
    else:
        (cluster.state_dir / _UNFINISHED).unlink(missing_ok=True)
    shared.push(cluster)


def spare_for(cluster: Cluster, host: str) -> float:
    """Return the number of seconds for which the autoscaler has continuously found ``host`` unneeded."""
    try:
        named, since, last = (cluster.state_dir / _SPARE).read_text(encoding="utf-8").split()
    except (FileNotFoundError, ValueError):
        return 0.0
    now = time.time()
    return now - float(since) if named == host and now - float(last) < _STALE_AFTER else 0.0


def record_spare(cluster: Cluster, host: str) -> None:
    """Record that the autoscaler found ``host`` unneeded. An empty name means all hosts are needed."""
    now = time.time()
    text = host and f"{host} {now - spare_for(cluster, host)} {now}"
    (cluster.state_dir / _SPARE).write_text(text, encoding="utf-8")


def seconds_since_failure(cluster: Cluster) -> float:
    """Return the seconds since the last attempt to add hosts failed, or infinity if it did not fail."""
    path = cluster.state_dir / _FAILED
    return time.time() - path.stat().st_mtime if path.exists() else math.inf


def record_join(cluster: Cluster, *, failed: bool) -> None:
    """Record whether the latest attempt to add hosts failed."""
    if failed:
        (cluster.state_dir / _FAILED).touch()
    else:
        (cluster.state_dir / _FAILED).unlink(missing_ok=True)
