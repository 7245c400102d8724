"""Upgrade a cluster's hosts to the next Debian release, one at a time, while the others keep working.

If the new Debian release's RabbitMQ does not allow a rolling upgrade, all brokers are upgraded first. Each
host is then drained, stopped, upgraded and redeployed with the current app release. A rerun finds the
remaining work from the hosts' Debian versions and from the record of drained hosts.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any, Final

from clusterkit.ops.build.wheels import Target
from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.config import addresses
from clusterkit.ops.health import checks
from clusterkit.ops.inventory import loader
from clusterkit.ops.operations.broker import broker_full_stop, brokers
from clusterkit.ops.operations.deploy import extra_vars, prepare, up
from clusterkit.ops.operations.scaling import drain
from clusterkit.ops.remote import playbook, session
from clusterkit.ops.state.clone import Clone
from clusterkit.ops.state.lock import cluster_lock, locked_progress
from clusterkit.ops.state.records import broker_upgrade, drain_marks
from clusterkit.runtime.errors import InterruptedByUserError

if TYPE_CHECKING:
    from collections.abc import Collection

    from rich.console import Console

    from clusterkit.ops.config.host_requirements import HostFacts
    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.state.records.broker_upgrade import BrokerUpgrade

_AWAIT, _OFFERS, _UPGRADE = "host_await", "host_offers", "host_upgrade"
#: The drain reason by which a rerun recognises a partly upgraded host.
_REASON: Final = "upgrading to Debian {}; if interrupted, run `host upgrade` again"
#: One release at a time: https://www.debian.org/releases/trixie/release-notes/upgrading.en.html
_NEXT: Final = {"bookworm": "trixie", "trixie": "forky"}


@dataclass(frozen=True)
class HostPlan:
    """One host's upgrade according to apt: the number of packages, download size and packages to remove."""

    host: str
    before: str
    packages: int
    megabytes: int
    removed: tuple[str, ...]


@dataclass(frozen=True)
class Plan:
    """The plan for upgrading a cluster's hosts to the Debian release ``release``.

    ``turns`` has one entry per host, in upgrade order. ``full_stop`` is set if RabbitMQ must be upgraded
    first, with all brokers stopped at the same time.
    """

    release: str
    turns: tuple[HostPlan, ...]
    full_stop: BrokerUpgrade | None


@dataclass(frozen=True)
class Upgraded:
    """The result of a Debian upgrade: the new Debian release, and the upgraded hosts in order."""

    release: str
    hosts: tuple[str, ...]

    def to_json(self) -> dict[str, Any]:
        """Return the result as a JSON-serializable dict."""
        return asdict(self)


def plan(cluster: Cluster, release: str, console: Console, *, force: bool = False) -> Plan:
    """Plan the upgrade of all hosts to Debian ``release``, without changing anything.

    ``force`` allows upgrading a host that runs the only consumer of a queue.

    Raises:
        PreflightError: the upgrade is not possible; lists all reasons.
        ReleaseError: the app cannot be built for the Python version of ``release``.
    """
    if not cluster.on_hosts:
        raise PreflightError(
            f"cluster {cluster.name!r} runs on this machine, and clusterkit upgrades only remote hosts",
            next_step=f"run {cluster.command('cluster down')}, upgrade the machine, then run"
            f" {cluster.command('cluster up')}",
        )
    broker_upgrade.refuse(cluster)
    in_progress = _in_progress(cluster, release)
    # Include the nodes of a host that this upgrade drained: it is back before the next host is drained.
    cluster = addresses.resolved(loader.load(cluster.directory, cluster.root))
    phases = [*(playbook.phases(cluster, _AWAIT) if in_progress else ()), prepare.PREFLIGHT]
    phases += [*playbook.phases(cluster, _OFFERS), prepare.BUILD]
    with locked_progress(cluster, "check hosts", phases, console) as progress:
        base = session.base_variables(cluster)
        if in_progress:
            playbook.run(cluster, _AWAIT, {**base, "hosts_interrupted": in_progress}, progress)
        else:
            _check_health(cluster)
        Clone(cluster).check_inventory()
        facts = prepare.check_hosts(cluster, progress)
        skipped = skipped_hosts(cluster, release)
        candidates = [host for host in cluster.hosts if host not in skipped]
        variables = {**base, "hosts_to_check": candidates, "host_release": release}
        found = playbook.run(cluster, _OFFERS, variables, progress).of(playbook.Task.QUERY_PACKAGE)
        due = [host for host in candidates if found[host]["order"] != "same" or host in in_progress]
        reasons = problems(
            cluster, release, {host: found[host]["version"] for host in due}, facts, force=force
        )
        if reasons:
            raise PreflightError(
                f"nothing was changed; these hosts cannot be upgraded to Debian {release}:",
                reasons,
                next_step="see docs/howto/upgrade.md#debian-14-on-the-hosts",
            )
        if not due:
            return Plan(release, (), None)
        progress.start(prepare.BUILD)
        targets = {Target(found[host]["python"], facts[host].machine) for host in due}
        prepare.running_release(cluster, targets, progress)
        full_stop = None
        if not in_progress and {*cluster.group("brokers")} & {*due}:
            full_stop = brokers.plan_full_stop(cluster, release, progress)
        turns = tuple(
            HostPlan(
                host,
                found[host]["version"],
                len(found[host]["changes"]),
                found[host]["megabytes"],
                tuple(found[host]["removed"]),
            )
            for host in upgrade_order(cluster, due, session.store_master(cluster), in_progress)
        )
        return Plan(release, turns, full_stop)


def problems(
    cluster: Cluster, release: str, before: dict[str, str], facts: dict[str, HostFacts], *, force: bool
) -> list[str]:
    """Return the reasons why hosts cannot be upgraded. ``before`` maps each host to its Debian release."""
    found = []
    for host, current in before.items():
        if not facts[host].control_address:
            found.append(f"{host}: this command is running on that host. Run it from another machine")
        if release not in {current, _NEXT.get(current)}:
            supported = _NEXT.get(current, "none")
            found.append(f"{host}: cannot upgrade Debian {current} to {release}; next release: {supported}")
        if not force and (queues := orphaned_queues(cluster, host)):
            found.append(
                f"{host}: these queues would have no consumer: {', '.join(queues)}. --force lets tasks wait"
            )
    return found


def skipped_hosts(cluster: Cluster, release: str) -> list[str]:
    """Return the hosts that cannot be upgraded in place to Debian ``release``.

    These are the hosts that run the cluster's only broker or only result store. If ``release`` is Debian 13
    (trixie), every broker host and result store host is returned: there is no direct upgrade from Debian 12's
    RabbitMQ to Debian 13's.
    """
    servers = (cluster.group("brokers"), cluster.group("results"))
    return sorted({host for hosts in servers for host in hosts if len(hosts) == 1 or release == "trixie"})


def orphaned_queues(cluster: Cluster, host: str) -> list[str]:
    """Return the queues that would have no consumer if ``host`` were stopped."""
    elsewhere = [node for node in cluster.worker_nodes if node.external or {*node.hosts} - {host}]
    others = {queue for node in elsewhere for queue in node.queues}
    return sorted({queue for node in cluster.nodes_on(host) for queue in node.queues} - others)


def upgrade_order(
    cluster: Cluster, hosts: Collection[str], master: str, in_progress: Collection[str]
) -> list[str]:
    """Sort hosts for the upgrade: partly upgraded hosts first, broker and result store hosts last.

    The result store's ``master`` is the very last, because a replica cannot follow a newer master.
    """
    servers = {*cluster.group("brokers"), *cluster.group("results")}
    return sorted(hosts, key=lambda host: (host not in in_progress, host == master, host in servers))


def steps(cluster: Cluster, planned: Plan) -> str:
    """Describe the steps of the upgrade for the confirmation prompt."""
    lines = (
        [broker_full_stop.steps(cluster, planned.full_stop), "", "After that:"] if planned.full_stop else []
    )
    lines.append(f"Debian {planned.release} on {len(planned.turns)} hosts of {cluster.name}, one at a time:")
    for turn in planned.turns:
        removed = f"; removes {', '.join(turn.removed)}" if turn.removed else ""
        groups = ", ".join(cluster.hosts[turn.host].groups)
        lines.append(
            f"  {turn.host} ({groups}): {turn.packages} packages, {turn.megabytes} MB to download{removed}"
        )
    lines += [
        "Each host finishes its running tasks, with no time limit. Then its services stop, its packages",
        "are upgraded, which takes minutes, and it returns to service before the next host starts.",
        "A host cannot be downgraded, nor can the result store once its first host is upgraded.",
    ]
    if skipped := skipped_hosts(cluster, planned.release):
        lines.append(f"Skipped because of their brokers or result stores: {', '.join(skipped)}")
    return "\n".join(lines)


def upgrade(cluster: Cluster, planned: Plan, console: Console, *, force: bool = False) -> Upgraded:
    """Carry out an upgrade plan.

    Raises:
        InterruptedByUserError: Ctrl-C was pressed; a rerun resumes.
        ClusterkitError: a step failed. The host being upgraded stays drained; later hosts are unchanged.
    """
    command = cluster.command("host upgrade", "--to", planned.release)
    with cluster_lock(cluster):
        if planned.full_stop:
            broker_full_stop.upgrade(cluster, planned.full_stop, console, gate_timeout=brokers.GATE_TIMEOUT)
            up.up(cluster, console, keep_release=True)  # verifies that the worker nodes have reconnected
        for turn in planned.turns:
            try:
                _upgrade_host(cluster, turn.host, planned.release, console, force=force)
            except InterruptedByUserError as error:
                raise InterruptedByUserError(
                    str(error), next_step=f"run {command} to resume with {turn.host}"
                ) from error
        return Upgraded(planned.release, tuple(turn.host for turn in planned.turns))


def _upgrade_host(cluster: Cluster, host: str, release: str, console: Console, *, force: bool) -> None:
    # Reload: the previous host is no longer drained.
    cluster = addresses.resolved(drain_marks.without(loader.load(cluster.directory, cluster.root)))
    reason = _REASON.format(release)
    # An interrupted run may have drained it.
    if any(
        service.host == host and service.name.startswith("worker-") for service in checks.services(cluster)
    ):
        drain.drain(cluster, host, drain.DrainOptions(reason, force=force), console)
    drain_marks.mark(cluster, host, reason)
    variables = {
        **extra_vars.for_brokers(cluster),
        "host_upgraded": host,
        "host_release": release,
        "broker_gate_timeout": brokers.GATE_TIMEOUT,
    }
    title = f"cluster {cluster.name}: Debian {release} on {host}"
    with Progress(title, playbook.phases(cluster, _UPGRADE), console) as progress:
        playbook.run(cluster, _UPGRADE, variables, progress)
    drain.undrain(cluster, host, console)


def _in_progress(cluster: Cluster, release: str) -> tuple[str, ...]:
    """Return the hosts that an interrupted upgrade to Debian ``release`` left drained.

    Raises:
        PreflightError: a host was drained for another reason, and the upgrade would return it to service.
    """
    marks = drain_marks.marks(cluster)
    ours = _REASON.format(release).partition(";")[0]  # 0.5.0 named another command after it
    in_progress = tuple(mark.host for mark in marks if mark.reason.startswith(f"{ours};"))
    if others := [mark for mark in marks if mark.host not in in_progress]:
        raise PreflightError(
            "nothing was changed; cannot upgrade while these hosts are drained:",
            others,
            next_step=f"run {cluster.command('host undrain', others[0].host)}, or remove the host from"
            " hosts.yml",
        )
    return in_progress


def _check_health(cluster: Cluster) -> None:
    status = checks.status_of(cluster)
    if status.blockers:
        raise PreflightError(
            "nothing was changed; the cluster is unhealthy:", status.blockers, next_step=status.next_step
        )


def show(cluster: Cluster, result: Upgraded, console: Console) -> None:
    """Print which hosts were upgraded."""
    if result.hosts:
        hosts = ", ".join(result.hosts)
        text = f"[green]done[/]      Debian {result.release} on {hosts}; reboot to use the new kernel"
    else:
        text = f"[green]nothing to do[/] every host of cluster {cluster.name} runs Debian {result.release}"
        if skipped := skipped_hosts(cluster, result.release):
            text += f", except these broker or result store hosts: {', '.join(skipped)}"
            text += "\nnext      to replace them, move to a second cluster: docs/howto/move.md"
    console.print(text, highlight=False, soft_wrap=True)
