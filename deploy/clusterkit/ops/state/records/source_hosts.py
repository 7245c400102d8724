"""Compare the inventory in `hosts_from` with the deployed hosts (docs/decisions/0067-host-sources.md)."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, Final, get_args

from clusterkit.ops.common.errors import InventoryError, PreflightError
from clusterkit.ops.inventory import host_source
from clusterkit.ops.state.records import deployed

if TYPE_CHECKING:
    from collections.abc import Collection

    from clusterkit.ops.inventory.host_source import Hosts
    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.state.records.deployed import Machine

#: In the state directory: how the source last failed, or differed from the deployed hosts.
_WARNING: Final = "hosts.warning"


def refresh(cluster: Cluster, *, always: bool = False, timeout: float = 10) -> list[str]:
    """Save the deployed hosts for later commands. Return a warning if the source last failed or differed.

    Unless ``always`` is true, the source runs only if the saved hosts are not the deployed ones.
    """
    record = deployed.load(cluster).hosts
    if not (cluster.hosts_from and record):
        return []
    path, saved, answer = cluster.state_dir / _WARNING, host_source.saved(cluster.state_dir), {}
    if always or cluster.directory in host_source.answers or _changes(record, saved):
        try:
            answer = host_source.ask(cluster.hosts_from, cluster.directory, cluster.root, timeout)
            changes = "; ".join(_changes(record, answer))
            problem = changes and f"it differed; {cluster.command('cluster up')} would {changes}"
        except InventoryError as error:
            problem = f"it failed: {' '.join(str(error).split())}"
        warning = f"using the deployed hosts instead of hosts_from. At {deployed.Stamp().when}, {problem}"
        host_source.store(path, warning.encode() if problem else b"")
        hosts: Hosts = {}
        # The record comes from hosts that could be compromised, so it cannot add a host or a role by itself.
        for name, host in (*saved.items(), *answer.items()):
            if name in record and not (name in hosts and _losses({name: record[name]}, {name: host})):
                hosts[name] = host | {
                    "groups": [group for group in host["groups"] if group in record[name].groups]
                }
        host_source.store(cluster.state_dir / host_source.SAVED, json.dumps(hosts).encode())
    return path.read_text(encoding="utf-8").splitlines() if path.exists() else []


def follow(cluster: Cluster, removable: Collection[str]) -> list[str]:
    """Make this command use the source's hosts. Return the removals and changed addresses, to be confirmed.

    Raises:
        InventoryError: the source cannot be read.
        PreflightError: a broker or result store host that is not ``removable`` has left its group.
    """
    if not cluster.hosts_from:
        return []
    if cluster.directory in host_source.following:  # the command has waited for the lock, and starts again
        del host_source.answers[cluster.directory]
    host_source.following.add(cluster.directory)
    refresh(cluster, always=True, timeout=host_source.TIMEOUT)
    answer = host_source.ask(cluster.hosts_from, cluster.directory, cluster.root)
    record = {name: host for name, host in deployed.load(cluster).hosts.items() if name not in removable}
    losses = _losses(record, answer)
    servers = [
        name
        for name, host in record.items()
        if {"brokers", "results"}.intersection(host.groups).difference(answer.get(name, {}).get("groups", ()))
    ]
    if servers:
        options = " ".join(f"--remove-server {name}" for name in servers)
        raise PreflightError(
            f"nothing was changed; {cluster.hosts_from.inventory} has lost deployed servers. It would:",
            losses,
            next_step=f"repair that inventory. If you mean to remove the servers, add {options}; for a"
            f" broker, first run {cluster.command('broker remove', 'HOST')}",
        )
    return losses


def require_all(cluster: Cluster) -> None:
    """Raise `PreflightError` if a command that may not remove hosts lacks a deployed one."""
    if cluster.hosts_from and cluster.directory not in host_source.following:
        hosts = {
            name: cluster.host_variables[name] | {"groups": host.groups}
            for name, host in cluster.hosts.items()
        }
        if losses := _losses(deployed.load(cluster).hosts, hosts):
            raise PreflightError(
                "nothing was changed; this clone has not read all deployed hosts from hosts_from. It would:",
                losses,
                next_step=f"repair that inventory, or apply it with {cluster.command('cluster up')}",
            )


def connection(cluster: Cluster, name: str, groups: Collection[str]) -> dict[str, Any]:
    """Return the SSH options and key of the removed host ``name``. A new clone takes those of a peer."""
    saved = host_source.saved(cluster.state_dir) if cluster.hosts_from else {}
    host = saved.get(name) or next((peer for peer in saved.values() if set(groups) & set(peer["groups"])), {})
    return {key: value for key, value in host.items() if key not in {"groups", *get_args(deployed.Login)}}


def _losses(record: dict[str, Machine], hosts: Hosts) -> list[str]:
    """Describe each role and address of the deployed hosts in ``record`` that ``hosts`` lacks."""
    losses = []
    for name, before in record.items():
        if left := [group for group in before.groups if group not in hosts.get(name, {}).get("groups", ())]:
            losses.append(f"remove {name} from {', '.join(left)}")
        for key in ("ansible_host", "cluster_address") if name in hosts else ():
            old, new = before.login.get(key, "none"), hosts[name].get(key, "none")
            losses += [f"change {key} of {name} from {old} to {new}"] if old != new else []
    return losses


def _changes(record: dict[str, Machine], hosts: Hosts) -> list[str]:
    return _losses(record, hosts) + [
        f"add {name} to {group}"
        for name, host in hosts.items()
        for group in host["groups"]
        if name not in record or group not in record[name].groups
    ]
