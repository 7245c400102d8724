"""The record of drained hosts: who drained each, when and why."""

import json
from dataclasses import dataclass
from datetime import datetime
from typing import Any
lazy from collections.abc import Iterable

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.state import audit
from clusterkit.ops.state.credentials.vault import write_private
from clusterkit.ops.state.sharing import shared
lazy from clusterkit.ops.inventory.model import Cluster

FILE = "drained.json"


@dataclass(frozen=True)
class DrainMark:
    """The record that ``host`` is drained and must run no workers. ``since`` is an ISO 8601 time."""

    host: str
    since: str
    who: str
    reason: str = ""

    def __str__(self) -> str:
        reason = f": {self.reason}" if self.reason else ""
        return f"{self.host} is drained since {self.since[:19].replace('T', ' ')} by {self.who}{reason}"


def marks(cluster: Cluster) -> tuple[DrainMark, ...]:
    """Return the record (who, when and why) of each drained host that is still in the inventory.

    Raises:
        PreflightError: `drained.json` is corrupt. Ignoring the file would start workers on drained hosts.
    """
    try:
        content: dict[str, Any] = json.loads((cluster.state_dir / FILE).read_text(encoding="utf-8"))
        found = [DrainMark(host, **values) for host, values in content.items()]
    except FileNotFoundError:
        return ()
    except (ValueError, TypeError, AttributeError) as error:
        raise PreflightError(
            f"cannot read which hosts are drained from {cluster.state_dir / FILE}: {error}",
            next_step="repair the JSON in the file. Delete the file only if no host is drained:"
            " without it, the next deployment starts workers on drained hosts",
        ) from error
    return tuple(mark for mark in found if mark.host in cluster.hosts)


def mark(cluster: Cluster, host: str, reason: str) -> DrainMark:
    """Record ``host`` as drained and return the record; keep an existing record. Needs the cluster lock."""
    by_host = {mark.host: mark for mark in marks(cluster)}
    new = DrainMark(host, datetime.now().astimezone().isoformat(timespec="seconds"), audit.person(), reason)
    by_host.setdefault(host, new)
    _write(cluster, by_host.values())
    return by_host[host]


def restore(cluster: Cluster, saved: Iterable[DrainMark]) -> None:
    """Add the ``saved`` records of the inventory's worker hosts. The caller must hold the cluster lock."""
    if by_host := {mark.host: mark for mark in saved if mark.host in cluster.group("workers")}:
        _write(cluster, (by_host | {mark.host: mark for mark in marks(cluster)}).values())


def unmark(cluster: Cluster, host: str) -> None:
    """Record that ``host`` is no longer drained. The caller must hold the cluster lock."""
    _write(cluster, [mark for mark in marks(cluster) if mark.host != host])


def forget_gone(cluster: Cluster) -> None:
    """Delete the drain records of hosts that are no longer in the inventory. Needs the cluster lock."""
    if (cluster.state_dir / FILE).exists():
        _write(cluster, marks(cluster))


def _write(cluster: Cluster, found: Iterable[DrainMark]) -> None:
    content = {mark.host: {"since": mark.since, "who": mark.who, "reason": mark.reason} for mark in found}
    write_private(cluster.state_dir / FILE, (json.dumps(content, indent=1) + "\n").encode())
    shared.push(cluster)


def without(cluster: Cluster, but: str = "") -> Cluster:
    """Return a copy of ``cluster`` without worker nodes on drained hosts, except on the host ``but``."""
    hosts = {mark.host for mark in marks(cluster)} - {but}
    if not hosts:
        return cluster
    nodes = tuple(
        node.model_copy(update={"hosts": tuple(host for host in node.hosts if host not in hosts)})
        for node in cluster.worker_nodes
    )
    return cluster.model_copy(update={"worker_nodes": nodes})
