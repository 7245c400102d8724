"""Restart, upgrade and remove brokers one at a time, so that clients can always reach the others.

The safety checks before and after each restart are in tasks/restart.yml of the rabbitmq role.
`cluster restart` and `cluster up` run the same checks.

An upgrade takes only the steps that RabbitMQ supports. Hosts keep no apt source for RabbitMQ, because `apt
upgrade` would skip these checks.
"""

from dataclasses import dataclass, field, replace
from typing import Any, Final
lazy from pathlib import Path

lazy from rich.console import Console

from clusterkit.ops.build import bundle
from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.common.tables import new_table
from clusterkit.ops.config import addresses, broker_packages, broker_versions
from clusterkit.ops.config.broker_versions import Offer
from clusterkit.ops.operations.deploy.extra_vars import for_brokers
from clusterkit.ops.remote import playbook
from clusterkit.ops.remote.outcomes import Outcome, Task
from clusterkit.ops.state.lock import locked_progress
from clusterkit.ops.state.records.servers import Servers
from clusterkit.runtime.errors import BadInputError, InterruptedByUserError
lazy from clusterkit.ops.common.progress import Progress
lazy from clusterkit.ops.inventory.model import Cluster

#: Seconds to wait, for each node, until it is safe to stop it.
GATE_TIMEOUT: Final = 120
_RESTART, _VERSIONS = "broker_restart", "broker_versions"


@dataclass(frozen=True)
class BrokerRestart:
    """One broker's restart: its version before and after, and the seconds for which it was unavailable."""

    host: str
    before: str
    after: str
    seconds: float


@dataclass(frozen=True)
class RestartResult:
    """The result of restarting the brokers one at a time.

    ``turns`` has one entry per restarted broker. ``repairs`` describes the fixes that were made to RabbitMQ's
    queues and feature flags. ``seconds`` is the total duration.
    """

    turns: tuple[BrokerRestart, ...]
    repairs: tuple[str, ...]
    seconds: float
    kept: dict[str, str] = field(default_factory=dict)
    """Host -> version, for brokers that were already up to date."""


def restart(
    cluster: Cluster, host: str, console: Console, *, gate_timeout: int = GATE_TIMEOUT
) -> RestartResult:
    """Restart the broker on ``host``, or all brokers one at a time if ``host`` is empty.

    Raises:
        BadInputError: the host is not a broker.
        DeployError: a node cannot be stopped safely or did not start; the remaining nodes are not restarted.
    """
    cluster = addresses.resolved(cluster)
    hosts = _select_hosts(cluster, host)
    with locked_progress(cluster, "restart brokers", playbook.phases(cluster, _RESTART), console) as progress:
        _warn_if_only_broker(cluster, "restarted", console)
        outcome = _run(cluster, _variables(cluster, hosts, gate_timeout), progress)
        return _result(hosts, outcome, progress.seconds)


def restart_locked(cluster: Cluster, host: str) -> None:
    """Restart the broker on ``host`` as `restart` does. The caller must already hold the cluster lock."""
    playbook.run(cluster, _RESTART, _variables(cluster, (host,), GATE_TIMEOUT))


def upgrade(
    cluster: Cluster,
    bundle_path: Path | None,
    console: Console,
    *,
    gate_timeout: int = GATE_TIMEOUT,
) -> RestartResult:
    """Upgrade RabbitMQ on the brokers, one at a time.

    Packages come from the hosts' apt sources, `rabbitmq_packages`, or the offline archive ``bundle_path``.

    Raises:
        PreflightError: the upgrade path is not supported; nothing was changed.
        DeployError: a node cannot be stopped safely or did not start; the remaining nodes are not upgraded.
    """
    if Servers.load(cluster):
        raise PreflightError(
            f"cluster {cluster.name!r} runs RabbitMQ from conda-forge, which cannot be upgraded in place",
            next_step="to get the RabbitMQ version that clusterkit now installs, recreate the cluster:"
            f" save any messages ({cluster.command('queue dump')}),"
            f" then run {cluster.command('cluster destroy')} and {cluster.command('up')}",
        )
    if bundle_path:
        bundle.read(bundle_path)
    cluster = addresses.resolved(cluster)
    phases = [*playbook.phases(cluster, _VERSIONS), *playbook.phases(cluster, _RESTART)]
    with locked_progress(cluster, "upgrade brokers", phases, console) as progress:
        variables = _variables(cluster, (), gate_timeout)
        variables["broker_bundle"] = (
            str(bundle_path.resolve()) if bundle_path else broker_packages.pack(cluster)
        )
        offers = _offers(playbook.run(cluster, _VERSIONS, variables, progress))
        progress.notify(
            *broker_versions.validate(
                offers, allow_untested=cluster.allow_untested, external=cluster.external
            )
        )
        waiting = {offer.host: offer for offer in offers if offer.due}
        kept = {offer.host: offer.installed for offer in offers if not offer.due}
        migrates = broker_versions.ends_with_khepri(offers, cluster.rabbitmq_plugins)
        if not waiting and not migrates:
            return RestartResult((), (), progress.seconds, kept)
        if waiting:
            _warn_if_only_broker(cluster, "upgraded", console)
            variables["broker_version"] = next(iter(waiting.values())).candidate
        variables["broker_khepri"] = broker_versions.needs_khepri(offers)
        variables["broker_khepri_last"] = migrates
        variables["broker_hosts"] = list(waiting)
        done = _result(tuple(waiting), _run(cluster, variables, progress), progress.seconds)
        packages = tuple(
            replace(turn, before=_old_version(waiting[turn.host]), after=waiting[turn.host].candidate)
            for turn in done.turns
        )
        migration = ("the metadata has moved from Mnesia to Khepri",) if migrates else ()
        return RestartResult(packages, (*done.repairs, *migration), progress.seconds, kept)


def remove(cluster: Cluster, host: str, console: Console) -> None:
    """Remove ``host`` from the RabbitMQ cluster, along with its queue replicas and data.

    The host may be down or no longer in the inventory. If the inventory still lists the host, the next
    deployment adds the host again.

    Raises:
        BadInputError: the host is the only broker.
        DeployError: a queue would lose its quorum; nothing was changed.
    """
    cluster = addresses.resolved(cluster)
    others = [name for name in cluster.group("brokers") if name != host]
    if not others:
        raise BadInputError(
            f"cannot remove {host!r}: it is the only broker of cluster {cluster.name!r}",
            next_step=f"to remove the whole cluster, run {cluster.command('cluster destroy')}",
        )
    phases = playbook.phases(cluster, "broker_remove")
    with locked_progress(cluster, f"remove broker {host}", phases, console) as progress:
        variables = {**for_brokers(cluster), "broker_host": host}
        playbook.run(cluster, "broker_remove", variables, progress)


def _select_hosts(cluster: Cluster, host: str) -> tuple[str, ...]:
    hosts = cluster.group("brokers")
    if not host:
        return hosts
    if host not in hosts:
        raise BadInputError(
            f"{host!r} is not a broker of cluster {cluster.name!r}; its brokers are: {', '.join(hosts)}"
        )
    return (host,)


def _warn_if_only_broker(cluster: Cluster, action: str, console: Console) -> None:
    if len(cluster.group("brokers")) == 1:
        console.print(
            f"[yellow]the only broker of cluster {cluster.name} is being {action}: clients and workers wait"
            " until it is back[/]",
            highlight=False,
            soft_wrap=True,
        )


def _variables(cluster: Cluster, hosts: tuple[str, ...], gate_timeout: int) -> dict[str, Any]:
    return {
        **for_brokers(cluster),
        "broker_hosts": list(hosts),
        "broker_version": "",
        "broker_bundle": "",
        "broker_khepri": False,
        "broker_khepri_last": False,
        "broker_gate_timeout": gate_timeout,
    }


def _run(cluster: Cluster, variables: dict[str, Any], progress: Progress) -> Outcome:
    try:
        return playbook.run(cluster, _RESTART, variables, progress)
    except InterruptedByUserError as error:
        raise InterruptedByUserError(
            str(error),
            next_step=f"run {cluster.command('up')} to bring back any node that was left drained or"
            " stopped, then repeat this command for the remaining nodes",
        ) from error


def _offers(outcome: Outcome) -> list[Offer]:
    packages = outcome.of(Task.QUERY_PACKAGE)
    return [Offer.of(host, node, packages[host]) for host, node in outcome.of(Task.QUERY_NODE).items()]


def _old_version(offer: Offer) -> str:
    return offer.installed if offer.order == "newer" else offer.running


def _result(hosts: tuple[str, ...], outcome: Outcome, seconds: float) -> RestartResult:
    kept = outcome.of(Task.RECORD_RESTART)
    facts = {host: result["ansible_facts"]["rabbitmq_restarted"] for host, result in kept.items()}
    turns = tuple(
        BrokerRestart(host, fact["before"], fact["after"], round(float(fact["seconds"]), 1))
        for host in hosts
        if (fact := facts.get(host))
    )
    settled = outcome.of(Task.SETTLE_QUEUES)
    repairs = tuple(change for result in settled.values() for change in result.get("changes", ()))
    return RestartResult(turns, repairs, seconds)


def show(cluster: Cluster, done: RestartResult, console: Console) -> None:
    """Print each restarted broker's versions and downtime, and any fixes to queues or feature flags."""
    if done.turns:
        title = f"Brokers of cluster {cluster.name}"
        table = new_table(title, "host", "before", "after", "downtime", right=("downtime",))
        for broker in done.turns:
            table.add_row(broker.host, broker.before, broker.after, f"{broker.seconds:.0f} s")
        console.print(table)
    for line in done.repairs:
        console.print(f"[bold]repaired[/]  {line}", highlight=False, soft_wrap=True)
    if done.turns:
        console.print(
            f"[green]done[/]      {len(done.turns)} of {len(cluster.group('brokers'))} brokers,"
            f" {done.seconds:.0f} s",
            highlight=False,
            soft_wrap=True,
        )
    elif not done.repairs:
        versions = ", ".join(sorted(set(done.kept.values())))
        console.print(
            f"[green]nothing to do[/] all brokers already run {versions}", highlight=False, soft_wrap=True
        )
