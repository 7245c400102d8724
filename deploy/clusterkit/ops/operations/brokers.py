"""Restarts and upgrades the brokers one after the other, so that clients always have the others.

The gate before each, and the wait after it, are role rabbitmq's (tasks/restart.yml); `cluster restart` and
`cluster up` take the same way.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Any, Final

from clusterkit.ops.build import broker_packages
from clusterkit.ops.build import bundle as bundles
from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.common.tables import new_table
from clusterkit.ops.config import addresses
from clusterkit.ops.operations import broker_full_stop, broker_versions
from clusterkit.ops.operations.broker_versions import Offer
from clusterkit.ops.operations.extra_vars import for_brokers
from clusterkit.ops.remote import playbook
from clusterkit.ops.state import broker_upgrade
from clusterkit.ops.state.lock import cluster_lock
from clusterkit.ops.state.servers import Servers
from clusterkit.runtime.errors import BadInputError, InterruptedByUserError

if TYPE_CHECKING:
    from pathlib import Path

    from rich.console import Console

    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.state.broker_upgrade import BrokerUpgrade

#: Seconds to wait, before each node, until the cluster can do without it.
GATE_TIMEOUT: Final = 120
_RESTART, _VERSIONS = "broker_restart", "broker_versions"


@dataclass(frozen=True)
class BrokerRestart:
    """What happened to one broker; ``before`` and ``after`` are versions, ``seconds`` it took no clients."""

    host: str
    before: str
    after: str
    seconds: float


@dataclass(frozen=True)
class RestartResult:
    """The brokers in the order of their turns, what was mended of flags and queues, and seconds in all."""

    turns: tuple[BrokerRestart, ...]
    mended: tuple[str, ...]
    seconds: float
    kept: dict[str, str] = field(default_factory=dict)
    """Brokers that had the version already, with it."""

    def to_json(self) -> dict[str, Any]:
        """Return it as JSON-safe values."""
        return asdict(self)


def restart(
    cluster: Cluster, host: str, console: Console, *, gate_timeout: int = GATE_TIMEOUT
) -> RestartResult:
    """Restart the broker on ``host``, or with "" all of them one after the other.

    Raises:
        BadInputError: the host has no broker.
        DeployError: the cluster cannot do without a node, or one did not come back; those after it are left.
    """
    cluster = addresses.resolved(cluster)
    hosts = _chosen(cluster, host)
    broker_upgrade.refuse(cluster)
    with cluster_lock(cluster), _progress(cluster, "restart brokers", [_RESTART], console) as progress:
        _warn_of_one(cluster, "restarted", console)
        outcome = _run(cluster, _variables(cluster, hosts, gate_timeout), progress)
        return _done(hosts, outcome, progress.seconds)


def restart_locked(cluster: Cluster, host: str) -> None:
    """Restart the broker on ``host`` as `restart` does, for a command that already holds the lock."""
    playbook.run(cluster, _RESTART, _variables(cluster, (host,), GATE_TIMEOUT))


def upgrade(
    cluster: Cluster,
    bundle: Path | None,
    console: Console,
    *,
    release: str = "",
    gate_timeout: int = GATE_TIMEOUT,
) -> RestartResult | BrokerUpgrade:
    """Bring the RabbitMQ of the package sources, of ``bundle`` or of a Debian ``release`` to the brokers.

    One after the other. When all have to stop for it, nothing is changed, and the upgrade is returned that
    `brokerswitch.switch` can do.

    Raises:
        PreflightError: that version may not follow the one that runs; nothing was changed.
        DeployError: the cluster cannot do without a node, or one did not come back; those after it are left.
    """
    if Servers.load(cluster):
        raise PreflightError(
            f"cluster {cluster.name!r} runs RabbitMQ from conda-forge, and keeps its first version",
            next_step=f"to get the pinned version, save what you need ({cluster.make('queue-dump')}),"
            f" then {cluster.make('cluster-destroy')} and {cluster.make('cluster-up')}",
        )
    if bundle:
        bundles.read(bundle)
    cluster = addresses.resolved(cluster)
    with (
        cluster_lock(cluster),
        _progress(cluster, "upgrade brokers", [_VERSIONS, _RESTART], console) as progress,
    ):
        variables = _variables(cluster, (), gate_timeout)
        variables["broker_bundle"] = str(bundle.resolve()) if bundle else broker_packages.pack(cluster)
        variables["broker_release"] = release
        offers, at_once = _look(cluster, variables, progress)
        if at_once:
            return at_once
        waiting = {offer.host: offer for offer in offers if offer.due}
        kept = {offer.host: offer.installed for offer in offers if not offer.due}
        if not waiting:
            return RestartResult((), (), progress.seconds, kept)
        _warn_of_one(cluster, "upgraded", console)
        variables["broker_hosts"] = list(waiting)
        variables["broker_version"] = next(iter(waiting.values())).candidate
        done = _done(tuple(waiting), _run(cluster, variables, progress), progress.seconds)
        packages = tuple(
            BrokerRestart(turn.host, _before(waiting[turn.host]), waiting[turn.host].candidate, turn.seconds)
            for turn in done.turns
        )
        return RestartResult(packages, done.mended, progress.seconds, kept)


def at_once(cluster: Cluster, release: str, progress: Progress) -> BrokerUpgrade | None:
    """Return the upgrade to a Debian ``release`` for which all brokers stop, if it takes one.

    Nothing is changed.

    Raises:
        PreflightError: that version may not follow the one that runs.
    """
    variables = _variables(cluster, (), GATE_TIMEOUT)
    variables |= {"broker_bundle": broker_packages.pack(cluster), "broker_release": release}
    return _look(cluster, variables, progress)[1]


def _look(
    cluster: Cluster, variables: dict[str, Any], progress: Progress
) -> tuple[list[Offer], BrokerUpgrade | None]:
    """Return what there is for each broker, and the upgrade for it when all have to stop at once."""
    offers = _offers(playbook.run(cluster, _VERSIONS, variables, progress))
    progress.tell(*broker_versions.checked(offers, allow_untested=cluster.allow_untested))
    if not broker_versions.at_once(offers):
        return offers, None
    if variables["broker_bundle"]:
        raise PreflightError(
            "nothing was changed: all brokers have to stop for this version, which then cannot come"
            " from BUNDLE= or `rabbitmq_packages`",
            next_step=cluster.make("broker-upgrade", TO="forky"),
        )
    return offers, broker_full_stop.planned(cluster, offers, variables["broker_release"])


def remove(cluster: Cluster, host: str, console: Console) -> None:
    """Take ``host`` out of the brokers' cluster: its queues' members, its membership, its data.

    The host may be dead, and may have left the inventory already. To replace it under its own name,
    ``up`` has it join again without data.

    Raises:
        BadInputError: there is no such host, or it is the only broker.
        DeployError: the others would lose a queue's quorum; nothing was changed.
    """
    cluster = addresses.resolved(cluster)
    others = [name for name in cluster.group("brokers") if name != host]
    if not others:
        raise BadInputError(
            f"{host!r} is the only broker of cluster {cluster.name!r}",
            next_step=cluster.make("cluster-destroy"),
        )
    broker_upgrade.refuse(cluster)
    with (
        cluster_lock(cluster),
        Progress(
            f"cluster {cluster.name}: remove broker {host}",
            playbook.phases(cluster, "broker_remove"),
            console,
        ) as progress,
    ):
        variables = {**for_brokers(cluster), "broker_host": host}
        playbook.run(cluster, "broker_remove", variables, progress)


def _chosen(cluster: Cluster, host: str) -> tuple[str, ...]:
    hosts = cluster.group("brokers")
    if not host:
        return hosts
    if host not in hosts:
        raise BadInputError(
            f"{host!r} has no broker of cluster {cluster.name!r}; these have: {', '.join(hosts)}"
        )
    return (host,)


def _progress(cluster: Cluster, what: str, playbooks: list[str], console: Console) -> Progress:
    phases = [phase for name in playbooks for phase in playbook.phases(cluster, name)]
    return Progress(f"cluster {cluster.name}: {what}", phases, console)


def _warn_of_one(cluster: Cluster, what: str, console: Console) -> None:
    if len(cluster.group("brokers")) == 1:
        console.print(
            f"[yellow]the only broker of cluster {cluster.name} is {what}: clients and workers wait"
            " meanwhile[/]",
            highlight=False,
            soft_wrap=True,
        )


def _variables(cluster: Cluster, hosts: tuple[str, ...], gate_timeout: int) -> dict[str, Any]:
    return {
        **for_brokers(cluster),
        "broker_hosts": list(hosts),
        "broker_version": "",
        "broker_bundle": "",
        "broker_release": "",
        "broker_gate_timeout": gate_timeout,
    }


def _run(cluster: Cluster, variables: dict[str, Any], progress: Progress) -> playbook.Outcome:
    try:
        return playbook.run(cluster, _RESTART, variables, progress)
    except InterruptedByUserError as error:
        raise InterruptedByUserError(
            str(error),
            next_step=f"{cluster.make('cluster-up')} has a node serve again that was drained or"
            " stopped just then; after that run it again, for the nodes that are left",
        ) from error


def _offers(outcome: playbook.Outcome) -> list[Offer]:
    packages = outcome.of(playbook.Task.QUERY_PACKAGE)
    return [
        Offer.of(host, node, packages[host]) for host, node in outcome.of(playbook.Task.QUERY_NODE).items()
    ]


def _before(offer: Offer) -> str:
    """Return the package's version, or what runs when the package was there without a restart."""
    return offer.installed if offer.order == "newer" else offer.running


def _done(hosts: tuple[str, ...], outcome: playbook.Outcome, seconds: float) -> RestartResult:
    kept = outcome.of(playbook.Task.RECORD_RESTART)
    facts = {host: result["ansible_facts"]["rabbitmq_restarted"] for host, result in kept.items()}
    turns = tuple(
        BrokerRestart(host, fact["before"], fact["after"], round(float(fact["seconds"]), 1))
        for host in hosts
        if (fact := facts.get(host))
    )
    settled = outcome.of(playbook.Task.SETTLE_QUEUES)
    mended = tuple(change for result in settled.values() for change in result.get("changes", ()))
    return RestartResult(turns, mended, seconds)


def show(cluster: Cluster, done: RestartResult, console: Console) -> None:
    """Print each broker's turn, and what was mended."""
    if done.turns:
        table = new_table(
            f"Brokers of cluster {cluster.name}",
            "host",
            "before",
            "after",
            "took no clients for",
            right=("took no clients for",),
        )
        for turn in done.turns:
            table.add_row(turn.host, turn.before, turn.after, f"{turn.seconds:.0f} s")
        console.print(table)
    for line in done.mended:
        console.print(f"[bold]mended[/]    {line}", highlight=False, soft_wrap=True)
    if done.turns:
        console.print(
            f"[green]done[/]      {len(done.turns)} of {len(cluster.group('brokers'))} brokers,"
            f" {done.seconds:.0f} s",
            highlight=False,
            soft_wrap=True,
        )
    else:
        versions = ", ".join(sorted(set(done.kept.values())))
        console.print(
            f"[green]nothing to do[/] every broker has {versions} already", highlight=False, soft_wrap=True
        )
