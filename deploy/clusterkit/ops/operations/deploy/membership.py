"""Hosts that a deployment does not update: those that have left the inventory, and unreachable ones.

A host that has left is drained, stopped and cleaned (`retirement`). An unreachable host can be skipped: the
result store then pauses all queues for that host, because it would return with an old release. The next
deployment that reaches the host removes its old worker nodes, ends the pause and starts new nodes.
"""

import contextlib
import json
import re
from typing import Any, Final, get_args
lazy from collections.abc import Iterator, Mapping, Sequence

lazy from redis.exceptions import RedisError

from clusterkit.ops.common.errors import DeployError, PreflightError
from clusterkit.ops.health import checks
from clusterkit.ops.health.models import NO_ANSWER
from clusterkit.ops.operations.deploy import retirement
from clusterkit.ops.operations.deploy.retirement import DISABLE, SETS, Job
from clusterkit.ops.remote import playbook, session
from clusterkit.ops.remote.outcomes import Outcome, Task
from clusterkit.ops.state.credentials import existing
from clusterkit.ops.state.records import deployed, source_hosts
from clusterkit.ops.state.records.deployed import Machine, Stamp
from clusterkit.ops.state.sharing import shared
from clusterkit.runtime.contract import pauses
from clusterkit.runtime.errors import ClusterkitError
lazy from clusterkit.ops.common.progress import Progress
lazy from clusterkit.ops.inventory.model import Cluster, Group
lazy from clusterkit.runtime.core.store.replication import wait_for_replicas

_OPTION: Final = "--skip-unreachable"


def skip(cluster: Cluster, progress: Progress, *, unreachable: bool = False, servers: bool = True) -> Cluster:
    """Return ``cluster`` with the unreachable hosts that this deployment leaves out.

    These are the hosts that an earlier deployment skipped and, with ``unreachable``, any others. ``servers``
    means that the deployment converges the brokers and the result store, whose hosts it then cannot skip.

    Raises:
        PreflightError: no host with worker nodes is reachable.
    """
    allowed = cluster.hosts.keys() & deployed.load(cluster).skipped
    if unreachable:
        allowed |= {host for group in SETS for host in cluster.group(group)}
        allowed |= cluster.hosts.keys() & leaving(cluster)
    if servers:
        allowed -= _server_hosts(cluster)
    if not (allowed and cluster.on_hosts):
        return cluster
    silent = {service.host for service in checks.services(cluster) if service.state in NO_ANSWER}
    rest = cluster.model_copy(update={"skipped": tuple(sorted(silent & allowed))})
    names = ", ".join(rest.skipped)
    if names and cluster.expected_nodes() and not rest.expected_nodes():
        raise PreflightError(
            f"nothing was changed: no host with worker nodes is reachable ({names})",
            next_step=f"run {cluster.command('cluster preflight')} to find the cause",
        )
    if names:
        progress.notify(
            f"skipping the unreachable hosts {names}; when they are back, run {cluster.command('up')}"
        )
    if unserved := sorted(_consumed(cluster) - _consumed(rest)):
        progress.notify(f"no reachable host consumes the queues {', '.join(unserved)}, so their tasks wait")
    return rest


@contextlib.contextmanager
def offering_to_skip(cluster: Cluster, words: str, *arguments: str) -> Iterator[None]:
    """Say how the command ``words``, such as `release`, can go on if the block finds hosts unreachable."""
    try:
        yield
    except ClusterkitError as error:
        hosts = _unreachable(error)
        if not hosts:
            raise
        names = ", ".join(hosts)
        if words == "up" and _server_hosts(cluster).intersection(hosts):
            release = cluster.command("release", _OPTION)
            error.next_step += (
                f". `up` needs every broker and result store host; {release} changes no server,"
                " and docs/howto/brokers.md says how to replace a lost host"
            )
        else:
            error.next_step += f", or deploy without {names}: {cluster.command(words, *arguments, _OPTION)}"
        raise


def _unreachable(error: BaseException | None) -> list[str]:
    """Return the unreachable hosts behind ``error``. A rollout raises its own error for a playbook's."""
    if isinstance(error, playbook.UnreachableError):
        return error.hosts
    if isinstance(error, playbook.PlaybookError) and error.lost:
        return error.lost
    return _unreachable(error.__context__) if error else []


def leaving(cluster: Cluster) -> dict[str, list[Group]]:
    """Return host -> the groups that the inventory has taken it out of since the last deployment."""
    now, found = _machines(cluster), {}
    renamed = {_place(name, placement) for name, placement in now.items()}
    for name, before in deployed.load(cluster).hosts.items():
        groups = [group for group in before.groups if name not in now or group not in now[name].groups]
        if groups and (name in now or _place(name, before) not in renamed):
            found[name] = groups
    return found


def stop_leaving(cluster: Cluster, progress: Progress) -> None:
    """Drain, stop and clean the hosts that have left a group, then record the inventory's hosts.

    Call this before the firewalls change: the running tasks of those hosts still need the servers.

    Raises:
        DeployError: the services of a host could not be stopped. A removed host may be unreachable.
    """
    if not cluster.on_hosts:
        return
    record, left = deployed.load(cluster), leaving(cluster)
    later = {host: record.hosts[host] for host in cluster.skipped if left.pop(host, None)}
    inspected = {host for host, groups in left.items() if {"monitors", "brokers"}.intersection(groups)}
    if any("monitors" in groups for groups in left.values()):
        inspected |= (record.hosts.keys() & cluster.group("monitors")).difference(cluster.skipped)
    inspections = {host: retirement.inspection(cluster, host) for host in inspected}
    printed = _inspect(cluster, inspections, record.hosts, progress)
    known = {host: retirement.facts(output) for host, output in printed.items()}
    jobs = {host: retirement.of_groups(cluster, host, groups, known) for host, groups in left.items()}
    stores = {host: retirement.store_inspection() for host, groups in left.items() if "results" in groups}
    roles = _inspect(cluster, stores, record.hosts, progress)
    for host in stores:
        retirement.delete_store(cluster, host, roles.get(host, ""), jobs[host])
    lost = _retire(cluster, jobs, record.hosts, progress)
    for host, groups in left.items():
        is_silent = host in inspected and host not in printed
        progress.notify(*_remarks(cluster, host, groups, is_lost=host in lost, is_silent=is_silent))
    skipped = record.skipped | {host: Stamp() for host in lost}
    # `later` comes from the old record, which may be forged, so it is not signed.
    signature = source_hosts.signature(cluster, _machines(cluster))
    deployed.update(cluster, hosts=_machines(cluster) | later, signature=signature, skipped=skipped)
    source_hosts.refresh(cluster)


def pause_skipped(cluster: Cluster, progress: Progress) -> None:
    """Keep the skipped hosts from consuming, and prepare those that are back to get new worker nodes.

    Raises:
        DeployError: a host's old services could not be stopped, or the result store does not answer.
    """
    before = deployed.load(cluster).skipped
    if not (before or cluster.skipped):
        return
    back = [host for host in before if host in cluster.hosts and host not in cluster.skipped]
    after = {host: Stamp() for host in cluster.skipped} | before
    deployed.update(cluster, skipped=after)
    _retire(cluster, dict.fromkeys(back, Job(sets=["scheduler", "workers"])), {}, progress)
    after = {host: stamp for host, stamp in after.items() if host not in back}
    _store_pauses(cluster, after, back)
    deployed.update(cluster, skipped=after)
    if cluster.skipped and cluster.stock:
        progress.notify(
            "with `celery_settings: stock`, a skipped host that returns runs tasks on its old release"
        )


def _store_pauses(cluster: Cluster, paused: Mapping[str, Stamp], resumed: Sequence[str]) -> None:
    try:
        store = session.operator_app(cluster).backend.client
        for host, stamp in paused.items():  # also the earlier ones, in case the store has lost its data
            pause = pauses.Pause(pauses.of_host(host), stamp.who, stamp.when, "this host missed a deployment")
            store.set(pauses.PREFIX + pause.queue, json.dumps(pause.to_json()))
        for host in resumed:
            store.delete(pauses.PREFIX + pauses.of_host(host))
        if cluster.skipped or resumed:
            wait_for_replicas(store, existing.confirming_replicas(cluster))
    except RedisError as error:
        raise DeployError(
            f"cannot record in the result store which hosts have missed a deployment: {error}",
            next_step=f"check {cluster.command('status')}, then run this command again",
        ) from error


def _run(
    cluster: Cluster, jobs: Mapping[str, Job], known: Mapping[str, Machine], progress: Progress
) -> Outcome:
    """Run each host's job. ``known`` says where the hosts are that the inventory lacks."""
    retired = {}
    for name, job in jobs.items():
        if not (job.sets or job.commands):
            continue
        host: dict[str, Any] = {"name": name, "groups": ["retired"]}
        if name not in cluster.hosts:  # its groups' variables may say how to connect
            host["groups"] += known[name].groups
            host.update(source_hosts.connection(cluster, name, known[name].groups))
            host.update(known[name].login.items(), inventory_dir=str(cluster.directory))
        retired[name] = {"host": host, "sets": job.sets, "script": "\n".join(["set -e", *job.commands])}
    if not retired:
        return Outcome()
    shared.check(cluster)
    variables = {**session.base_variables(cluster), "cluster_retired": retired}
    return playbook.run(cluster, "retire", variables, progress, partial=True)


def _inspect(
    cluster: Cluster, jobs: Mapping[str, Job], known: Mapping[str, Machine], progress: Progress
) -> dict[str, str]:
    """Return the output of the ``jobs`` by host, without the hosts that did not answer."""
    results = _run(cluster, jobs, known, progress).of(Task.RUN_RETIREMENT)
    return {host: result["stdout"] for host, result in results.items() if "stdout" in result}


def _retire(
    cluster: Cluster, jobs: Mapping[str, Job], known: Mapping[str, Machine], progress: Progress
) -> set[str]:
    """Run the ``jobs``, and print their remarks. Return the removed hosts that are unreachable."""
    failures = _run(cluster, jobs, known, progress).failures
    lost = {failure.host for failure in failures if failure.result.get("unreachable")} - cluster.hosts.keys()
    if failed := [str(failure) for failure in failures if failure.host not in lost]:
        raise DeployError(
            "\n  ".join(
                ["cannot remove the services and files that these hosts must no longer have:", *failed]
            ),
            next_step="fix the hosts, or switch a removed host off, then run this command again",
        )
    progress.notify(*(remark for host, job in jobs.items() if host not in lost for remark in job.remarks))
    return lost


def _remarks(
    cluster: Cluster, host: str, groups: Sequence[Group], *, is_lost: bool, is_silent: bool
) -> Iterator[str]:
    if is_lost:
        yield (
            f"{host} was removed and is unreachable, so it keeps the cluster's passwords. If it returns, on"
            f" that host run: {DISABLE} clusterkit-*.service. Erase its disk, or replace the passwords"
            f" with {cluster.command('cluster takeover')}"
        )
    elif stopped := [group for group in groups if group in SETS]:
        yield f"{host} has left {', '.join(stopped)}: those services, passwords and keys were removed from it"
    if "brokers" in groups and is_silent:
        remove = cluster.command("broker remove", host)
        yield f"{host} has left brokers: unless you have done so, run {remove}"


def _machines(cluster: Cluster) -> dict[str, Machine]:
    return {
        name: Machine(
            groups=cluster.hosts[name].groups,
            login={
                key: str(variables[key])
                for key in get_args(deployed.Login)
                if re.fullmatch(deployed.WORD, str(variables.get(key, "")))
            },
        )
        for name, variables in cluster.host_variables.items()
        if name in cluster.hosts
    }


def _place(name: str, machine: Machine) -> tuple[str, str]:
    return machine.login.get("ansible_host", name), machine.login.get("ansible_port", "")


def _server_hosts(cluster: Cluster) -> set[str]:
    return {*cluster.group("brokers"), *cluster.group("results")}


def _consumed(cluster: Cluster) -> set[str]:
    nodes = [*dict(cluster.expected_nodes()).values(), *cluster.external.values()]
    return {queue for node in nodes for queue in node.queues}
