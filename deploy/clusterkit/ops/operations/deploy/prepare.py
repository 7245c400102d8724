"""The steps before any deployment: run preflight checks on the hosts and build the app's release."""

import contextlib
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any, Self
lazy from collections.abc import Collection, Mapping

lazy from rich.console import Console

from clusterkit.ops.build import obstacles, release, servers
from clusterkit.ops.common.errors import InventoryError, PreflightError, ReleaseError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.config import (
    addresses,
    advisories,
    app_report,
    broker_packages,
    broker_versions,
    cluster_files,
)
from clusterkit.ops.config.broker_versions import Offer
from clusterkit.ops.config.host_requirements import HostFacts, refuse_mixed_stores
from clusterkit.ops.config.roles import preflight as preflight_role
from clusterkit.ops.config.roles import worker
from clusterkit.ops.health import checks
from clusterkit.ops.inventory import loader
from clusterkit.ops.operations.deploy import existing_servers, extra_vars
from clusterkit.ops.operations.deploy.credentials import Credentials
from clusterkit.ops.remote import playbook, reachability, session
from clusterkit.ops.remote.hooks import ReleaseHooks
from clusterkit.ops.remote.outcomes import Task
from clusterkit.ops.state.credentials import app_environment, keystore, variable_changes, vault
from clusterkit.ops.state.records import takeover
from clusterkit.ops.state.records.releases import Record
from clusterkit.ops.state.sharing import host_ssh, snapshot
from clusterkit.runtime.errors import ClusterUnreachableError
lazy from clusterkit.ops.health.preflight.report import Report
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.state.credentials.app_environment import AppEnvironment
lazy from clusterkit.ops.state.credentials.variable_changes import VariableChanges
lazy from clusterkit.ops.state.records.release_entry import How

PREFLIGHT = "Preflight"
BUILD = "App release"
_HIGHEST_BASE = 32_000  # Linux gives the ports from 32768 to outgoing connections


@dataclass(frozen=True)
class Prepared:
    """The inputs of a deployment: host facts, credentials, the release and the playbook variables."""

    hosts: dict[str, HostFacts]
    keys: Credentials
    built: release.Release
    variables: dict[str, Any]
    environment: AppEnvironment
    app_variables: VariableChanges
    """Changes to the app's environment variables, to be saved once all services have them."""


class EarlyBuild:
    """Builds the app in the background, unless ``release_id`` is given. A ``with`` block ends after it."""

    def __init__(self, cluster: Cluster, release_id: str, *, upgrade: bool = False) -> None:
        self.upgrade, current = upgrade, Record.load(cluster).current
        self._targets = set() if release_id else _expected_targets(cluster, current.id if current else "")
        self._step, self._decided, self._pool = "", threading.Event(), ThreadPoolExecutor(1)
        self._progress: Progress | None = None
        self._built: Future[release.Release] | None = None
        # Several targets may include a Python from before a host upgrade, which later releases would inherit.
        if len(self._targets) == 1:
            self._built = self._pool.submit(
                release.build, cluster, self._targets, self._report, upgrade=upgrade
            )
        self._pool.submit(self._decided.set)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._pool.shutdown()

    def _report(self, step: str) -> None:
        self._step = step
        self._decided.set()
        if self._progress:
            self._progress.doing(step)

    def has_new_source(self) -> bool:
        """Return whether the app is really being built, and not taken from the cache."""
        self._decided.wait()
        return bool(self._step)

    def show(self, progress: Progress) -> None:
        """Show the build's steps from now on."""
        progress.start(BUILD)
        self._progress = progress
        progress.doing(self._step)

    def result(self, targets: set[release.Target]) -> release.Release | None:
        """Return the release if it was built for ``targets``. Raise as `release.build` does."""
        return self._built.result() if self._built and targets == self._targets else None


def refuse_high_ports(cluster: Cluster) -> None:
    """Raise `InventoryError` if a new cluster's `port_base` is unsafe. A deployed cluster keeps its ports."""
    if (cluster.port_base or 0) > _HIGHEST_BASE and not keystore.has_secrets(cluster):
        raise InventoryError(
            f"{cluster.ports_place}: port_base {cluster.port_base} is above {_HIGHEST_BASE}",
            next_step="choose a lower port_base, because an outgoing connection can take such a port",
        )


def prepare(  # noqa: PLR0913 - options by name
    cluster: Cluster,
    environment: AppEnvironment,
    progress: Progress,
    release_id: str,
    *,
    check: Collection[str],
    known: Mapping[str, HostFacts],
    early: EarlyBuild | None = None,
) -> Prepared:
    """Check the hosts in ``check``, and build the app's release or find the existing release ``release_id``.

    ``known`` has the facts of other hosts. ``environment`` holds the app's variables and secrets; load it
    before showing ``progress``, in case a secret prompts for a passphrase. ``early`` has already started.

    Raises:
        PreflightError, ReleaseError: a check failed, or the release is unavailable; nothing was changed.
    """
    with servers.prefetched(cluster):
        hosts, built = check_and_build(cluster, progress, release_id, check=check, known=known, early=early)
        progress.notify(*servers.provide(cluster, progress.doing))
    if advisories.concern_deployments(cluster):
        _warn_of_advisories(cluster, {name: hosts[name] for name in check if name in hosts}, progress)
    keys = Credentials.load(cluster)
    changes = variable_changes.compare(cluster, environment, keys.secrets)
    progress.notify(*changes.remarks())
    variables = extra_vars.for_release(cluster, keys, environment, built, hosts)
    return Prepared(hosts, keys, built, variables, environment, changes)


def check_and_build(  # noqa: PLR0913 - options by name
    cluster: Cluster,
    progress: Progress,
    release_id: str,
    *,
    check: Collection[str],
    known: Mapping[str, HostFacts],
    early: EarlyBuild | None = None,
) -> tuple[dict[str, HostFacts], release.Release]:
    """Check the hosts in ``check`` and build the app. Return their facts with ``known``, and the release.

    If ``release_id`` is given, use that existing release. Nothing is deployed; only caches are written.
    """
    current = Record.load(cluster).target
    if not (current or release_id):  # later, the app is known to work despite them
        progress.notify(*obstacles.of(cluster, app_report.dotenv_only(cluster)))
    with early or EarlyBuild(cluster, release_id) as build:
        hosts = {**known, **check_hosts(cluster, progress, only=check)}
        build.show(progress)
    targets = set(extra_vars.targets(cluster, hosts).values())
    if current and current.id == release_id:
        built = running_release(cluster, targets, progress)
    elif release_id:
        built = release.existing(cluster, release_id, targets)
    else:
        built = build.result(targets) or release.build(
            cluster, targets, progress.doing, upgrade=build.upgrade
        )
        # `check` or `plan` may have built it, so a release that is new here repeats the build's notes.
        progress.notify(*(built.remarks if current and current.id == built.id else built.notes))
    if release_id:
        release.check_pools(cluster, built)
    return hosts, built


def _expected_targets(cluster: Cluster, current: str) -> set[release.Target]:
    """Guess the hosts' Python versions, so that the build can run in parallel with the preflight checks."""
    if cluster.service_backend == "supervisor":
        return {release.own_target()}
    return release.targets_of(cluster, current) if current else set()


def running_release(cluster: Cluster, targets: set[release.Target], progress: Progress) -> release.Release:
    """Return the build of the cluster's target: the deployed release, or the destination of a rollback.

    ``targets`` are the hosts' Python versions and platforms. If there is no build for one of them, the
    release is rebuilt from the app's source.

    Raises:
        ReleaseError: no release has reached all hosts, the build failed, or the app's source has changed.
    """
    current = Record.load(cluster).target
    if current is None:
        raise ReleaseError("no release has been deployed to all hosts yet", next_step=cluster.command("up"))
    with contextlib.suppress(ReleaseError):
        return release.existing(cluster, current.id, targets)
    # A build runs the source's code here, so a history that came from the hosts must not choose the source.
    source = (
        loader.load(cluster.directory, cluster.root).app_source if snapshot.stamp(cluster) else current.source
    )
    built = release.build(cluster.model_copy(update={"app_source": source}), targets, progress.doing)
    if built.id != current.id:
        pythons = ", ".join(sorted({target.python for target in targets}))
        raise ReleaseError(
            f"the running release {current.id} must be rebuilt for the hosts' Python {pythons},"
            f" but its source {current.source} has changed or is not the inventory's app_source,"
            f" so the rebuild produced a different release ({built.id}) from the one that the hosts run",
            next_step=f"deploy the current source with {cluster.command('release')},"
            " then repeat this command",
        )
    return built


def hooks(cluster: Cluster, ready: Prepared, record: Record, how: How, progress: Progress) -> ReleaseHooks:
    """Return an object that runs the user's `hooks` commands, such as migrations, during a deployment.

    The commands run on the first host that has workers. ``ready`` holds the release being deployed,
    ``record`` is the release history, and ``how`` names the operation, such as "up".
    """

    def run(request: str) -> str:
        workers = cluster.group("workers")
        host = next((host for host in workers if cluster.nodes_on(host)), workers[0])
        hook = worker.hook(cluster, ready.built.id, request)
        variables = {**ready.variables, "cluster_hook": hook, "cluster_hook_host": host}
        output: str = playbook.run(cluster, "hook", variables).of(Task.RUN_HOOK)[host]["stdout"]
        return output

    return ReleaseHooks(
        cluster,
        record,
        how,
        ready.built.id,
        ready.environment,
        cluster_files.cluster_file(cluster, ready.keys.secrets, "worker").to_json(),
        progress,
        run,
    )


def preflight(cluster: Cluster, console: Console) -> tuple[dict[str, HostFacts], Report]:
    """Check the hosts and servers for anything that would prevent a deployment, without changing them.

    Return the hosts' facts, and the servers' checks, which the caller shows before it refuses any.

    Raises:
        PreflightError: lists every problem on every host, each with its fix.
    """
    app_environment.load(cluster)
    cluster = existing_servers.resolved(addresses.resolved(cluster))
    with Progress(f"cluster {cluster.name}: preflight", [PREFLIGHT], console, detail="brief") as progress:
        hosts = check_hosts(cluster, progress)
        refuse_mixed_stores(hosts)
        _warn_of_advisories(cluster, hosts, progress, candidates=True)
        with vault.read_only():
            report = checks.of_servers(cluster, own=False, probe=True)
            if cluster.operator_file.exists() and any(host.running for host in hosts.values()):
                report += checks.of_servers(cluster, own=True)
        return hosts, report


def _warn_of_advisories(
    cluster: Cluster, hosts: Mapping[str, HostFacts], progress: Progress, *, candidates: bool = False
) -> None:
    warnings = list(advisories.of_installed(cluster, hosts, candidates=candidates))
    for package, version in servers.conda_versions(cluster).items():
        warnings += advisories.of_version(cluster, package, version, {})
    progress.notify(*map(str, warnings))


def check_hosts(
    cluster: Cluster, progress: Progress, *, only: Collection[str] | None = None, taking_over: bool = False
) -> dict[str, HostFacts]:
    """Check that the hosts are ready for a deployment, and return the facts gathered about each host.

    ``only`` limits the check to these hosts.

    ``taking_over`` is for `cluster takeover`, which replaces the cluster's CA and passwords. It skips two
    checks: that no earlier takeover was interrupted, and that the broker has no memory or disk alarm.
    """
    if not taking_over:
        takeover.refuse(cluster)
    if only is not None and not only:
        return {}
    variables = {
        **session.base_variables(cluster),
        "cluster_preflight_hosts": ",".join(only or cluster.hosts),
        "cluster_roles": {"preflight": preflight_role.entries(cluster)},
    }
    outcome = playbook.run(cluster, "preflight", variables, progress)
    results = outcome.of(Task.FIND_PROBLEMS)
    proxied = host_ssh.proxied(cluster, list(results)) if cluster.on_hosts else set()
    hosts = {name: HostFacts.of(result, proxied=name in proxied) for name, result in results.items()}
    reachability.preflight(cluster, hosts)
    # Without this file, the cluster was deployed from another machine and we cannot log in to its broker.
    can_log_in = not taking_over and cluster.operator_file.exists()
    unchecked = cluster.hosts.keys() - hosts.keys()  # the broker may run on those
    if can_log_in and (unchecked or any(facts.running for facts in hosts.values())):
        _refuse_alarms(cluster)
    if cluster.rabbitmq_packages:
        _check_offers(cluster, hosts, progress)
    return hosts


def _check_offers(cluster: Cluster, hosts: dict[str, HostFacts], progress: Progress) -> None:
    """Validate the RabbitMQ version that apt would install on broker hosts that have no RabbitMQ yet."""
    checked = [name for name in cluster.group("brokers") if name in hosts]
    new = [name for name in checked if not hosts[name].programs["rabbitmq-server"]]
    if not new:
        return
    variables = {
        **session.base_variables(cluster),
        "broker_hosts": new,
        "broker_bundle": broker_packages.pack(cluster),
    }
    results = playbook.run(cluster, "broker_offers", variables).of(Task.QUERY_PACKAGE)
    others = _running_version(cluster)
    offers = [Offer.of_new(host, package, others) for host, package in results.items()]
    progress.notify(
        *broker_versions.validate(offers, allow_untested=cluster.allow_untested, external=cluster.external)
    )


def _running_version(cluster: Cluster) -> str:
    if not cluster.operator_file.exists():
        return ""
    try:
        return session.monitor(cluster).version()
    except ClusterUnreachableError:
        return ""


def _refuse_alarms(cluster: Cluster) -> None:
    """Raise if a broker alarm blocks publishers, because new worker nodes could not be health-checked."""
    try:
        alarms = session.monitor(cluster).alarms()
    except ClusterUnreachableError:  # a stopped broker has no alarms, and the deployment will start it
        return
    if alarms:
        raise PreflightError(
            "nothing was changed; a broker alarm is blocking publishers:",
            alarms,
            next_step="clear the alarm, then run this command again. If the queues filled up because a worker"
            f" node is stopped, start it with {cluster.command('cluster restart', 'worker-NAME')}",
        )
