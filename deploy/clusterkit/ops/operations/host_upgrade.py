"""Brings the hosts of a cluster to the next release of Debian, one after the other, while the others work.

First the brokers get that release's RabbitMQ, all at once where they have to (module `brokerswitch`). Then
each host is drained, stopped, upgraded and brought up again, with the release of the app that all have.

How far it is, the hosts say, and their marks: one that is in the middle of it is drained, for that reason. So
the command goes on when it is run again.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any, Final

from clusterkit.ops.build import release as releases
from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.config import addresses
from clusterkit.ops.inventory import loader
from clusterkit.ops.operations import broker_full_stop, brokers, drain, extra_vars, prepare, up
from clusterkit.ops.remote import playbook, session
from clusterkit.ops.state import broker_upgrade, drain_marks
from clusterkit.ops.state.lock import cluster_lock
from clusterkit.runtime.errors import InterruptedByUserError

if TYPE_CHECKING:
    from collections.abc import Collection

    from rich.console import Console

    from clusterkit.ops.config.host_requirements import HostFacts
    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.state.broker_upgrade import BrokerUpgrade

_AWAIT, _OFFERS, _UPGRADE = "host_await", "host_offers", "host_upgrade"
#: One release at a time: https://www.debian.org/releases/trixie/release-notes/upgrading.en.html
_NEXT: Final = {"bookworm": "trixie", "trixie": "forky"}


@dataclass(frozen=True)
class Turn:
    """One host, and what apt says of its upgrade; ``packages`` are how many, ``removed`` which ones go."""

    host: str
    before: str
    packages: int
    megabytes: int
    removed: tuple[str, ...]


@dataclass(frozen=True)
class Plan:
    """What is left to do: hosts in the order of their turns, before them all brokers at once if they must."""

    release: str
    turns: tuple[Turn, ...]
    at_once: BrokerUpgrade | None


@dataclass(frozen=True)
class Upgraded:
    """The hosts in the order in which they were upgraded."""

    release: str
    hosts: tuple[str, ...]

    def to_json(self) -> dict[str, Any]:
        """Return it as JSON-safe values."""
        return asdict(self)


def plan(cluster: Cluster, release: str, console: Console, *, force: bool = False) -> Plan:
    """Return what it takes to bring all hosts to Debian ``release``. Nothing is changed.

    With ``force`` also when a queue is left without a consumer.

    Raises:
        PreflightError: it cannot be done; has every reason.
        ReleaseError: the app cannot be had for that release's Python.
    """
    if not cluster.tls:
        raise PreflightError(
            f"cluster {cluster.name!r} runs on this machine, which the kit does not upgrade",
            next_step=f"{cluster.make('cluster-down')}, upgrade that, then {cluster.make('cluster-up')}",
        )
    broker_upgrade.refuse(cluster)
    begun = _begun(cluster, release)
    # With the worker nodes of one that is drained for this: it works again before the next one's turn.
    cluster = addresses.resolved(loader.load(str(cluster.directory), cluster.root))
    phases = [*(playbook.phases(cluster, _AWAIT) if begun else ()), prepare.PREFLIGHT]
    phases += [*playbook.phases(cluster, _OFFERS), prepare.BUILD]
    with (
        cluster_lock(cluster),
        Progress(f"cluster {cluster.name}: look at its hosts", phases, console) as progress,
    ):
        if begun:
            playbook.run(cluster, _AWAIT, {**session.base_variables(cluster), "hosts_begun": begun}, progress)
        else:
            _check_health(cluster)
        facts = prepare.look(cluster, progress)
        stay = left_out(cluster, release)
        asked = [host for host in cluster.hosts if host not in stay]
        variables = {**session.base_variables(cluster), "hosts_asked": asked, "host_release": release}
        found = playbook.run(cluster, _OFFERS, variables, progress).of(playbook.Task.QUERY_PACKAGE)
        due = [host for host in asked if found[host]["order"] != "same" or host in begun]
        wrong = refusals(cluster, release, {host: found[host]["version"] for host in due}, facts, force=force)
        if wrong:
            raise PreflightError(
                f"nothing was changed; these hosts cannot get Debian {release}:",
                wrong,
                next_step="docs/howto/upgrade.md#debian-14-on-the-hosts",
            )
        if not due:
            return Plan(release, (), None)
        progress.start(prepare.BUILD)
        targets = {releases.Target(found[host]["python"], facts[host].machine) for host in due}
        prepare.running_release(cluster, targets, progress)
        at_once = None
        if not begun and {*cluster.group("brokers")} & {*due}:
            at_once = brokers.at_once(cluster, release, progress)
        turns = tuple(
            Turn(
                host,
                found[host]["version"],
                len(found[host]["changes"]),
                found[host]["megabytes"],
                tuple(found[host]["removed"]),
            )
            for host in ordered(cluster, due, session.store_master(cluster), begun)
        )
        return Plan(release, turns, at_once)


def refusals(
    cluster: Cluster, release: str, before: dict[str, str], facts: dict[str, HostFacts], *, force: bool
) -> list[str]:
    """Return, a line each, why hosts may not get Debian ``release``; ``before`` has what each runs."""
    found = []
    for host, now in before.items():
        if not facts[host].control_address:
            found.append(f"{host}: this command runs on it. Run it from another machine")
        if release not in {now, _NEXT.get(now)}:
            found.append(
                f"{host}: Debian {release} may not follow {now}; next to it is {_NEXT.get(now, 'none')}"
            )
        if not force and (queues := left_alone(cluster, host)):
            found.append(
                f"{host}: nobody takes tasks from {', '.join(queues)} meanwhile. FORCE=yes lets them wait"
            )
    return found


def left_out(cluster: Cluster, release: str) -> list[str]:
    """Return the hosts that stay as they are.

    They have the only broker or result store; or any, on the way to Debian 13, since no RabbitMQ of it may
    follow Debian 12's.
    """
    servers = (cluster.group("brokers"), cluster.group("results"))
    return sorted({host for hosts in servers for host in hosts if len(hosts) == 1 or release == "trixie"})


def left_alone(cluster: Cluster, host: str) -> list[str]:
    """Return the queues that nobody consumes while ``host`` is away."""
    others = {queue for node in cluster.worker_nodes if {*node.hosts} - {host} for queue in node.queues}
    return sorted({queue for node in cluster.nodes_on(host) for queue in node.queues} - others)


def ordered(cluster: Cluster, hosts: Collection[str], master: str, begun: Collection[str]) -> list[str]:
    """Return the hosts in the order of their turns.

    First those that are in the middle of it. Then those without data; a result store's ``master`` comes last,
    for a replica can read what an older master sends, and not the other way round.
    """
    servers = {*cluster.group("brokers"), *cluster.group("results")}
    return sorted(hosts, key=lambda host: (host not in begun, host == master, host in servers))


def steps(cluster: Cluster, wanted: Plan) -> str:
    """Return what the upgrade will do, in lines."""
    lines = [broker_full_stop.steps(cluster, wanted.at_once), "", "After that:"] if wanted.at_once else []
    lines.append(
        f"Debian {wanted.release} on {len(wanted.turns)} hosts of {cluster.name}, one after the other:"
    )
    for turn in wanted.turns:
        removed = f"; removes {', '.join(turn.removed)}" if turn.removed else ""
        groups = ", ".join(cluster.hosts[turn.host].groups)
        lines.append(
            f"  {turn.host} ({groups}): {turn.packages} packages, {turn.megabytes} MB to fetch{removed}"
        )
    lines += [
        "Of each host the running tasks end first, however long they take. Then all its services stop, its",
        "packages are replaced, which takes minutes, and it works again before the next one's turn.",
        "There is no way back for a host, nor for the result store after the first one.",
    ]
    if stay := left_out(cluster, wanted.release):
        lines.append(f"These stay as they are, for their brokers or result stores: {', '.join(stay)}")
    return "\n".join(lines)


def upgrade(cluster: Cluster, wanted: Plan, console: Console, *, force: bool = False) -> Upgraded:
    """Do what is planned.

    Raises:
        InterruptedByUserError: Ctrl-C; run again, it goes on.
        ClusterkitError: a step failed. That host is drained, and those after it are as they were.
    """
    again = cluster.make("cluster-upgrade", TO=wanted.release)
    with cluster_lock(cluster):
        if wanted.at_once:
            broker_full_stop.switch(cluster, wanted.at_once, console, gate_timeout=brokers.GATE_TIMEOUT)
            up.up(cluster, console, keep_release=True)  # which sees that the worker nodes are back
        for turn in wanted.turns:
            try:
                _upgrade_host(cluster, turn.host, wanted.release, console, force=force)
            except InterruptedByUserError as error:
                raise InterruptedByUserError(
                    str(error), next_step=f"{again} goes on with {turn.host}"
                ) from error
        return Upgraded(wanted.release, tuple(turn.host for turn in wanted.turns))


def _upgrade_host(cluster: Cluster, host: str, release: str, console: Console, *, force: bool) -> None:
    # As it is now: the host before this one was drained, and is not any more.
    cluster = addresses.resolved(drain_marks.without(loader.load(str(cluster.directory), cluster.root)))
    reason = _reason(release)
    # An interrupted run may have drained it.
    if any(one.host == host and one.name.startswith("worker-") for one in session.services(cluster)):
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


def _reason(release: str) -> str:
    """Return why a host is drained; the same wherever and however the command is typed."""
    return f"it gets Debian {release}, and cluster-upgrade goes on with it"


def _begun(cluster: Cluster, release: str) -> tuple[str, ...]:
    """Return the hosts in the middle of this upgrade.

    Raises:
        PreflightError: others are drained, and would work again after it.
    """
    marks = drain_marks.marks(cluster)
    begun = tuple(mark.host for mark in marks if mark.reason == _reason(release))
    if others := [mark for mark in marks if mark.host not in begun]:
        raise PreflightError(
            "nothing was changed; hosts are drained:",
            others,
            next_step=f"{cluster.make('cluster-undrain', HOST=others[0].host)}, or take it out of hosts.yml",
        )
    return begun


def _check_health(cluster: Cluster) -> None:
    status = session.status_of(cluster)
    if status.problems:
        raise PreflightError(
            "nothing was changed; the cluster is not well:", status.problems, next_step=status.next_step
        )


def show(cluster: Cluster, done: Upgraded, console: Console) -> None:
    """Print which hosts were upgraded."""
    if done.hosts:
        hosts = ", ".join(done.hosts)
        text = f"[green]done[/]      Debian {done.release} on {hosts}; a new kernel runs after a restart"
    else:
        text = f"[green]nothing to do[/] every host of cluster {cluster.name} runs Debian {done.release}"
        if stay := left_out(cluster, done.release):
            text += f", or stays as it is for its broker or result store: {', '.join(stay)}"
            text += "\nnext      a second cluster can take over from those: docs/howto/move.md"
    console.print(text, highlight=False, soft_wrap=True)
