"""Replace a cluster's CA and all of its passwords over SSH, without needing the old secrets.

All services restart, which closes connections that used an old password.

The broker's users are changed with `rabbitmqctl`, because the HTTP API needs a login.
"""

import time
from dataclasses import dataclass
from typing import Final

lazy from rich.console import Console

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.config import addresses, app_report
from clusterkit.ops.health import checks, problems
from clusterkit.ops.inventory.model.existing import URL_KEYS
from clusterkit.ops.operations.deploy import baseline, extra_vars, prepare
from clusterkit.ops.operations.deploy.credentials import Credentials
from clusterkit.ops.operations.release import rollout
from clusterkit.ops.remote import playbook
from clusterkit.ops.remote.handover_server import Checks
from clusterkit.ops.state import identity
from clusterkit.ops.state.clone import Clone
from clusterkit.ops.state.credentials import app_environment, keystore, pki, secrets, variable_changes, vault
from clusterkit.ops.state.lock import add_to_audit, cluster_lock
from clusterkit.ops.state.records import configurations, takeover
from clusterkit.ops.state.records.releases import Record
from clusterkit.ops.state.sharing import shared
lazy from clusterkit.ops.inventory.model import Cluster

_PLAYBOOKS: Final = ("install", "down", "takeover", "up")


@dataclass(frozen=True)
class TakeoverResult:
    """The result of `cluster takeover`, which replaces a cluster's CA and all of its passwords."""

    release: str
    resumed: bool
    """Whether this run kept the secrets that an interrupted run had generated."""
    pause: float
    """Seconds from this run's first change to a service until all services had started."""
    producers: tuple[str, ...]
    """The inventory's producers, which need a new export."""


def check(cluster: Cluster) -> None:
    """Raise `PreflightError` if this machine cannot replace the cluster's CA and passwords.

    A single-machine cluster is refused because it has no CA, and a CI job because it would lose the new
    secrets. If a vault password is set, it must be usable, because it will encrypt the new secrets.
    """
    if not cluster.on_hosts:
        raise PreflightError(
            f"cluster {cluster.name!r} is private to this machine, so it cannot be taken over",
            next_step="if its vault password file is lost, put the file back or restore a backup; otherwise"
            f" run {cluster.command('cluster destroy')}, which deletes its queued tasks",
        )
    for group in URL_KEYS:  # a stolen login of an existing server would stay valid
        cluster.require_own(group, "cluster takeover")
    if keystore.in_ci():
        raise PreflightError(
            "a CI job cannot replace the cluster's CA and passwords: the new ones would be lost when the job"
            " ends; nothing was changed",
            next_step=f"run {cluster.command('cluster takeover')} on your machine",
        )
    Clone(cluster, force=True).check_inventory()  # the deployed inventory may be lost with the secrets
    if given := vault.from_environment():
        given.encrypt(b"test")  # reads the password's file, or runs its command


def steps(cluster: Cluster) -> str:
    """Return the confirmation text that lists the steps of replacing the CA and all passwords."""
    longest = max(map(cluster.stop_timeout_of, cluster.worker_nodes), default=0)
    return f"""\
Replace the CA and all passwords of cluster {cluster.name} on {", ".join(cluster.hosts)}:
  1. Stop the worker nodes. Running tasks get up to {longest} s to finish.
  2. Stop all other services, which closes every connection. Queued tasks and results are kept.
  3. Delete the broker users that are not in the inventory, also those of other virtual hosts.
  4. Deploy the inventory with the new secrets and the current release.
No task runs during steps 2 to 4, which take minutes (6 on an overloaded three-host lab).
Producers and external nodes are refused from step 2 until you give them a new export.
The vault password that is set encrypts the new secrets; with none set, a new one is generated.
If the vault password was stolen, change or unset it first."""


def take_over(cluster: Cluster, console: Console) -> TakeoverResult:
    """Replace the cluster's CA and all of its passwords, and restart all services.

    The deployed version of the app does not change. If an earlier run was interrupted, finish that run.

    Raises:
        PreflightError, ReleaseError: a host failed a check, or the current release is unavailable or cannot
            be imported. No secret or service was changed.
        DeployError, InterruptedByUserError: a step failed. Services may be stopped until a rerun succeeds.
        ClusterUnhealthyError: the secrets were replaced, but a worker node then failed the health check.
    """
    environment = app_environment.load(cluster)
    cluster = addresses.resolved(cluster)
    plays = dict.fromkeys(
        name for playbook_name in _PLAYBOOKS for name in playbook.phases(cluster, playbook_name)
    )
    phases = [prepare.PREFLIGHT, prepare.BUILD, *plays, checks.PROBE]
    with (
        cluster_lock(cluster, state_only=True),
        identity.any_ca(),
        Progress(f"cluster {cluster.name}: takeover", phases, console, detail="brief") as progress,
    ):
        record = _releases(cluster)
        hosts = prepare.check_hosts(cluster, progress, taking_over=True)
        progress.start(prepare.BUILD)
        cluster, environment = configurations.with_pinned(cluster, environment)
        if record.target and record.target.restores and not configurations.pinned(cluster):
            progress.notify(
                "the configuration that a rollback restored is lost, so the inventory's is deployed"
            )
        built = prepare.running_release(cluster, set(extra_vars.targets(cluster, hosts).values()), progress)
        # Import the app first: the lost secrets may include ones that it needs to start.
        trial = extra_vars.for_release(cluster, _placeholders(cluster), environment, built, hosts)
        manifest = playbook.run(cluster, "install", trial, progress).manifest()
        app_report.refuse_errors(app_report.of(cluster, {"": manifest}), is_back=True)
        tasks = manifest["tasks"]

        resumed = _can_resume(cluster)
        started = time.monotonic()
        if not resumed:
            baseline.forget(cluster)
            # A run of its own: down.yml continues after a host fails, which would keep the old secrets.
            # It comes first, so that running services always have secrets that the operators know.
            playbook.run(cluster, "down", trial, progress)
            takeover.save(cluster)
            keystore.reset(cluster)
        keys = Credentials.load(cluster)
        keys.write_cluster_files(cluster, tasks)
        variables = extra_vars.for_release(cluster, keys, environment, built, hosts)
        shared.record_brokers(cluster)
        if not resumed:
            playbook.run(cluster, "takeover", variables, progress)
            takeover.save(cluster, keys.pki.ca if keys.pki else "")
        with rollout.handover(cluster, Checks(cluster.canary.start_timeout)) as socket:
            variables |= {"cluster_cold_start": not resumed, "cluster_handover": socket}
            playbook.run(cluster, "up", variables, progress)
        pause = round(time.monotonic() - started, 1)

        add_to_audit(release=built.id)
        variable_changes.compare(cluster, environment, keys.secrets).save()  # keyed with the Erlang cookie
        record.reach_target()
        record.update_tasks(tasks, manifest.get("signatures"))
        takeover.finish(cluster)
        checks.verify(cluster, progress, lambda probes: problems.probe_advice(cluster, probes))
    return TakeoverResult(built.id, resumed, pause, tuple(producer.name for producer in cluster.producers))


def _releases(cluster: Cluster) -> Record:
    record = Record.load(cluster)
    if not record.current:
        raise PreflightError(
            f"cannot take over cluster {cluster.name!r}: its hosts have no release history, so the version"
            " of the app to run is unknown; nothing was changed",
            next_step=f"if the cluster was never deployed, run {cluster.command('up')} instead;"
            f" otherwise see {takeover.GUIDE}",
        )
    return record


def _placeholders(cluster: Cluster) -> Credentials:
    """Return random passwords that are used only to check that the hosts can import the app."""
    return Credentials(secrets.generate(cluster.own_users), None)


def _can_resume(cluster: Cluster) -> bool:
    """Return whether this clone has the new CA that an interrupted run installed on the hosts."""
    ca = takeover.installed_ca(cluster)
    try:
        return bool(ca) and pki.stored(cluster).ca == ca
    except PreflightError:  # another operator started it, or the vault password has changed again
        return False
