"""Compare the inventory in `hosts_from` with the deployed hosts.

That inventory can be slow, down or incomplete, so only `up` and `restore` apply it. Other commands use the
deployed hosts: a rollback works while a cloud's API is down, and a release never removes a host.

Playbooks get a generated `hosts.yml`. With the team's inventory, each playbook could get other hosts, and the
team's variables could replace those of the roles. The file is not committed, because it has each operator's
user and paths. A new clone therefore needs the source once.

The hosts' record is signed with the vault's key, or a compromised broker could add itself to `workers` and
receive the app's secrets. Without a valid signature, the record only selects among the hosts and roles that
the source has returned. The signature does not stop a host from presenting an earlier record.
"""

import contextlib
import json
from datetime import UTC, datetime
from typing import Any, Final, get_args
lazy from collections.abc import Collection

from clusterkit.ops.common.errors import InventoryError, PreflightError
from clusterkit.ops.inventory import host_source
from clusterkit.ops.state.credentials import keystore
from clusterkit.ops.state.records import deployed
lazy from clusterkit.ops.inventory.host_source import Hosts
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.state.records.deployed import Machine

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
        source, when = cluster.hosts_from.inventory, f"{datetime.now(UTC):%Y-%m-%d %H:%M} UTC"
        try:
            answer = host_source.ask(cluster.hosts_from, cluster.directory, cluster.root, timeout).hosts
            changes = "; ".join(_changes(record, answer))
            problem = changes and (
                f"{source} differs from the deployed hosts (seen {when}). To apply it, run"
                f" {cluster.command('up')}, which will {changes}"
            )
        except InventoryError as error:
            cause = " ".join(str(error).split())
            problem = f"{source} failed at {when}, so commands use the deployed hosts: {cause}"
        host_source.store(path, problem.encode())
        hosts: Hosts = {}
        # The record comes from hosts that could be compromised, so unsigned, it cannot add a host or role.
        for name, host in (*saved.items(), *answer.items()):
            if name in record and not (name in hosts and _losses({name: record[name]}, {name: host})):
                hosts[name] = host | {
                    "groups": [group for group in host["groups"] if group in record[name].groups]
                }
        lacking = {name: machine for name, machine in record.items() if _losses({name: machine}, hosts)}
        if lacking and (saved or answer) and _is_signed(cluster):
            hosts |= {name: _as_deployed(name, machine, answer | saved) for name, machine in lacking.items()}
        host_source.save(hosts, cluster.state_dir)
    return path.read_text(encoding="utf-8").splitlines() if path.exists() else []


def signature(cluster: Cluster, hosts: dict[str, Machine]) -> str:
    """Return the proof that an operator has deployed ``hosts``, or "" if none is needed or possible."""
    if cluster.hosts_from:
        with contextlib.suppress(PreflightError):  # some commands work without the vault
            text = json.dumps({name: host.model_dump() for name, host in hosts.items()}, sort_keys=True)
            return keystore.sign(cluster, text)
    return ""


def _is_signed(cluster: Cluster) -> bool:
    record = deployed.load(cluster)
    return bool(record.signature) and record.signature == signature(cluster, record.hosts)


def _as_deployed(name: str, machine: Machine, known: Hosts) -> dict[str, Any]:
    """Return the deployed roles and address, with this operator's SSH settings for the host or for a peer."""
    peers = sorted(known.values(), key=lambda peer: set(machine.groups).isdisjoint(peer["groups"]))
    own = known.get(name) or {key: value for key, value in peers[0].items() if key != "ansible_connection"}
    place = ("ansible_host", "ansible_port", "cluster_address")
    host = {key: value for key, value in own.items() if key not in place}
    host.update((key, value) for key, value in machine.login.items() if key in place)
    return host | {"groups": list(machine.groups)}


def check(cluster: Cluster, *, always: bool) -> list[str]:
    """`refresh` for a command that needs the deployed hosts. An unsigned record may leave some unknown.

    Raises:
        PreflightError: this clone lacks a deployed server, which `cluster status` would advise to remove.
    """
    warnings = refresh(cluster, always=always)
    record, saved = deployed.load(cluster).hosts, host_source.saved(cluster.state_dir)
    if names := ", ".join(name for name, host in record.items() if _losses({name: host}, saved)):
        lack = f"hosts_from has never given this clone the deployed roles and addresses of {names}"
        if _changed_servers(record, saved):
            raise PreflightError(
                f"{lack}:",
                warnings,
                next_step="repair that inventory, or use a clone that has used the cluster before",
            )
        warnings.append(f"{lack}, so this command may miss those hosts")
    return warnings


def follow(cluster: Cluster, accepted: Collection[str]) -> list[str]:
    """Make this command use the source's hosts. Return all changes if one of them needs a confirmation.

    Raises:
        InventoryError: the source cannot be read, or lacks a name that a pattern has.
        PreflightError: a broker or result store host that is not ``accepted`` has lost its role or address.
    """
    if not cluster.hosts_from:
        return []
    if cluster.directory in host_source.following:  # the command has waited for the lock, and starts again
        del host_source.answers[cluster.directory]
    host_source.following.add(cluster.directory)
    refresh(cluster, always=True, timeout=host_source.TIMEOUT)
    answer, unknown = host_source.ask(cluster.hosts_from, cluster.directory, cluster.root)
    record = deployed.load(cluster).hosts
    guarded = {name: host for name, host in record.items() if name not in accepted}
    if servers := _changed_servers(guarded, answer):
        advice = "repair that inventory"
        if {"brokers", "results"} & {group for host in answer.values() for group in host["groups"]}:
            options = " ".join(f"--change-server {name}" for name in servers)
            advice += (
                f". If you mean it, add {options}; changing a server's address is untested, and before you"
                f" remove a broker, run {cluster.command('broker remove', 'HOST')}"
            )
        raise PreflightError(
            f"{cluster.hosts_from.inventory} no longer lists the servers {', '.join(servers)} as they are"
            " deployed. Nothing was changed. A deployment would:",
            _changes(record, answer),
            next_step=advice,
        )
    if unknown:
        raise InventoryError(
            "a host pattern has an unknown name:",
            [f"hosts_from.{group}: {problem}" for group, problem in unknown.items()],
            next_step="correct the pattern or that inventory. If the group may be absent, add * to its name",
        )
    return _changes(record, answer) if _losses(guarded, answer) else []


def require_all(cluster: Cluster) -> None:
    """Raise `PreflightError` if a command that may not remove hosts lacks a deployed one."""
    if cluster.hosts_from and cluster.directory not in host_source.following:
        hosts = {
            name: cluster.host_variables[name] | {"groups": host.groups}
            for name, host in cluster.hosts.items()
        }
        if losses := _losses(deployed.load(cluster).hosts, hosts):
            raise PreflightError(
                "hosts_from has not given this clone all deployed hosts. Nothing was changed. This would:",
                losses,
                next_step=f"repair that inventory, or apply it with {cluster.command('up')}",
            )


def connection(cluster: Cluster, name: str, groups: Collection[str]) -> dict[str, Any]:
    """Return the SSH options and key of the removed host ``name``. A new clone takes those of a peer."""
    saved = host_source.saved(cluster.state_dir) if cluster.hosts_from else {}
    host = saved.get(name) or next((peer for peer in saved.values() if set(groups) & set(peer["groups"])), {})
    return {key: value for key, value in host.items() if key not in {"groups", *get_args(deployed.Login)}}


def _changed_servers(record: dict[str, Machine], hosts: Hosts) -> list[str]:
    """Return the brokers and result store hosts in ``record`` whose role or address ``hosts`` lacks."""
    servers = {
        name: host.model_copy(update={"groups": {"brokers", "results"}.intersection(host.groups)})
        for name, host in record.items()
    }
    return [name for name, host in servers.items() if host.groups and _losses({name: host}, hosts)]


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
