"""What comes before any change: a look at every host, and the release of the app."""

from __future__ import annotations

import contextlib
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from clusterkit.ops.build import broker_packages, release, servers
from clusterkit.ops.common.errors import PreflightError, ReleaseError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.config import addresses, host_requirements
from clusterkit.ops.config.host_requirements import HostFacts
from clusterkit.ops.operations import broker_versions, extra_vars
from clusterkit.ops.operations.broker_versions import Offer
from clusterkit.ops.operations.credentials import Keys
from clusterkit.ops.remote import playbook, session
from clusterkit.ops.remote.hooks import ReleaseHooks
from clusterkit.ops.state import app_environment, broker_upgrade, variable_changes
from clusterkit.ops.state.releases import Record
from clusterkit.runtime.errors import ClusterUnreachableError

if TYPE_CHECKING:
    from rich.console import Console

    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.state.app_environment import AppEnvironment
    from clusterkit.ops.state.releases import How
    from clusterkit.ops.state.variable_changes import VariableChanges


PREFLIGHT = "Preflight"
BUILD = "App release"


@dataclass(frozen=True)
class Prepared:
    """What a deployment goes by: the control machine's secrets, the release, and the playbooks' variables."""

    hosts: dict[str, HostFacts]
    keys: Keys
    built: release.Release
    variables: dict[str, Any]
    environment: AppEnvironment
    app_variables: VariableChanges
    """To be kept when all services have them."""


def prepare(
    cluster: Cluster,
    environment: AppEnvironment,
    progress: Progress,
    release_id: str = "",
    *,
    app_only: bool = False,
) -> Prepared:
    """Look at the hosts and build the release of ``cluster``'s app, or find the one called ``release_id``.

    ``environment`` was read before there is progress to see: a command that prints a secret may ask back.
    With ``app_only``, hosts that run only a broker or a result store are left out.

    Raises:
        PreflightError, ReleaseError: nothing was changed.
    """
    with servers.prefetched(cluster):
        hosts, built = _look_and_build(cluster, progress, release_id, app_only=app_only)
        progress.tell(*servers.provide(cluster, progress.doing))
    keys = Keys.load(cluster)
    keys.write_operator_file(cluster)
    changes = variable_changes.compare(cluster, environment, keys.secrets)
    progress.tell(*changes.remarks())
    variables = extra_vars.for_release(cluster, keys, environment, built, hosts)
    return Prepared(hosts, keys, built, variables, environment, changes)


def _look_and_build(
    cluster: Cluster, progress: Progress, release_id: str, *, app_only: bool
) -> tuple[dict[str, HostFacts], release.Release]:
    current = Record.load(cluster).current
    expected = set() if release_id else _expected_targets(cluster, current.id if current else "")
    with ThreadPoolExecutor(1) as pool:
        # Several may include the Python of before a host upgrade, which every later release would inherit.
        early = pool.submit(release.build, cluster, expected) if len(expected) == 1 else None
        hosts = look(cluster, progress, app_only=app_only)
        progress.start(BUILD)
    targets = set(extra_vars.targets(cluster, hosts).values())
    if current and current.id == release_id:
        built = running_release(cluster, targets, progress)
    elif release_id:
        built = release.kept(cluster, release_id, targets)
    else:
        prebuilt = early.result() if early and targets == expected else None
        built = prebuilt or release.build(cluster, targets, progress.doing)
        progress.tell(*built.remarks)
    return hosts, built


def _expected_targets(cluster: Cluster, current: str) -> set[release.Target]:
    """Guess the hosts' Pythons, so that the release can be built while the preflight finds them out."""
    if cluster.service_backend == "supervisor":
        return {release.own_target()}
    return release.targets_of(cluster, current) if current else set()


def running_release(cluster: Cluster, targets: set[release.Target], progress: Progress) -> release.Release:
    """Return the release that all hosts got last; it is built for a Python that is new among them.

    Raises:
        ReleaseError: it cannot be built for that, or what it was built from has changed since.
    """
    current = Record.load(cluster).current
    if current is None:
        raise ReleaseError("no release of the app runs on all hosts", next_step=cluster.make("cluster-up"))
    with contextlib.suppress(ReleaseError):
        return release.kept(cluster, current.id, targets)
    built = release.build(cluster.model_copy(update={"app_source": current.source}), targets, progress.doing)
    if built.id != current.id:
        pythons = ", ".join(sorted({target.python for target in targets}))
        raise ReleaseError(
            f"release {current.id} runs, and cannot be built for Python {pythons}:"
            f" {current.source} has changed",
            next_step=f"{cluster.make('cluster-release')}, then this again",
        )
    return built


def hooks(cluster: Cluster, ready: Prepared, record: Record, how: How, progress: Progress) -> ReleaseHooks:
    """Return the hooks of the release, which run on the first host that has worker nodes."""
    workers = cluster.group("workers")
    host = next((host for host in workers if cluster.nodes_on(host)), workers[0])

    def run(order: str) -> str:
        variables = {**ready.variables, "cluster_hook": order, "cluster_hook_host": host}
        printed: str = playbook.run(cluster, "hook", variables).of(playbook.Task.RUN_HOOK)[host]["stdout"]
        return printed

    return ReleaseHooks(
        cluster,
        record,
        how,
        ready.built.id,
        ready.environment,
        ready.variables["cluster_files"]["worker"],
        progress,
        run,
    )


def preflight(cluster: Cluster, console: Console) -> dict[str, HostFacts]:
    """Look for everything that would keep the cluster from coming up; change nothing.

    Raises:
        PreflightError: has every problem of every host, each with the way out.
    """
    app_environment.load(cluster)
    cluster = addresses.resolved(cluster)
    with Progress(f"cluster {cluster.name}: preflight", [PREFLIGHT], console) as progress:
        return look(cluster, progress)


def look(cluster: Cluster, progress: Progress, *, app_only: bool = False) -> dict[str, HostFacts]:
    """Do what ``preflight`` does, as a phase of ``progress``; with ``app_only``, on the app's hosts only."""
    broker_upgrade.refuse(cluster)
    variables = {
        **session.base_variables(cluster),
        "cluster_preflight_hosts": ":".join(extra_vars.APP_GROUPS) if app_only else "all",
        "cluster_ports": host_requirements.ports(cluster),
        "cluster_packages": host_requirements.preflight_packages(cluster),
        "cluster_writable": host_requirements.writable(cluster),
        "cluster_variables_file": cluster.ports_place,
        "cluster_stop_command": cluster.make("cluster-down"),
    }
    outcome = playbook.run(cluster, "preflight", variables, progress)
    found = outcome.of(playbook.Task.FIND_PROBLEMS)
    # Without that file the cluster was not brought up from here, and its broker does not know us.
    if any(result["running"] for result in found.values()) and (cluster.state_dir / "operator.json").exists():
        _refuse_alarms(cluster)
    hosts = {name: HostFacts.of(result) for name, result in found.items()}
    if cluster.rabbitmq_packages:
        _check_offers(cluster, hosts, progress)
    return hosts


def _check_offers(cluster: Cluster, hosts: dict[str, HostFacts], progress: Progress) -> None:
    """Raise when a broker that has no RabbitMQ yet would get one that does not suit it, or the kit."""
    checked = [name for name in cluster.group("brokers") if name in hosts]
    new = [name for name in checked if not hosts[name].programs["rabbitmq-server"]]
    if not new:
        return
    variables = {
        **session.base_variables(cluster),
        "broker_hosts": new,
        "broker_bundle": broker_packages.pack(cluster),
    }
    found = playbook.run(cluster, "broker_offers", variables).of(playbook.Task.QUERY_PACKAGE)
    others = _running_version(cluster)
    offers = [Offer.of_new(host, package, others) for host, package in found.items()]
    progress.tell(*broker_versions.checked(offers, allow_untested=cluster.allow_untested))


def _running_version(cluster: Cluster) -> str:
    if not (cluster.state_dir / "operator.json").exists():
        return ""
    try:
        with session.monitor(cluster) as broker:
            return broker.version()
    except ClusterUnreachableError:
        return ""


def _refuse_alarms(cluster: Cluster) -> None:
    """Raise while the broker holds publishers back: new worker nodes could not show that they work."""
    try:
        with session.monitor(cluster) as broker:
            alarms = broker.alarms()
    except ClusterUnreachableError:  # what is down has no alarm, and is to be started
        return
    if alarms:
        raise PreflightError(
            "nothing was changed; the broker holds publishers back:",
            alarms,
            next_step="run the command again when it is over; until then"
            f" {cluster.make('cluster-restart', SERVICE='worker-NAME')} starts a worker node that is down",
        )


def task_names(
    cluster: Cluster, outcome: playbook.Outcome, progress: Progress, *, new: bool
) -> dict[str, str | None]:
    """Return the release's task names, name -> queue, from a run that installed it or found it installed.

    Of a ``new`` release, what of its app does not count is told.
    """
    manifest = outcome.manifest()
    if new:
        progress.tell(*session.remarks(cluster, manifest))
    tasks: dict[str, str | None] = manifest["tasks"]
    return tasks
