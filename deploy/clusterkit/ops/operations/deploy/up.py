"""Deploy or update a cluster: converge the servers, roll the app out, then run a health check."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final

from rich.markup import escape

from clusterkit.ops.build import bundle, release
from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.config import addresses, routes, urls
from clusterkit.ops.config.host_requirements import refuse_mixed_stores
from clusterkit.ops.health import checks, problems
from clusterkit.ops.health.models import Hosts
from clusterkit.ops.health.preflight.report import Report
from clusterkit.ops.operations.deploy import baseline, existing_servers, membership, prepare
from clusterkit.ops.operations.deploy.baseline import Baseline
from clusterkit.ops.operations.release import rollout
from clusterkit.ops.operations.release.rollout import APP_ROLES, Rollout
from clusterkit.ops.remote import session
from clusterkit.ops.state.clone import Clone
from clusterkit.ops.state.credentials import app_environment, secrets
from clusterkit.ops.state.lock import locked_progress
from clusterkit.ops.state.records import deployed, drain_marks, releases, scale_marks
from clusterkit.ops.state.sharing import shared

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from rich.console import Console

    from clusterkit.ops.common.progress import Progress
    from clusterkit.ops.health.models import NodeStatus
    from clusterkit.ops.health.probes import Probes
    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.operations.deploy.prepare import Prepared
    from clusterkit.ops.remote.playbook import Plays
    from clusterkit.ops.remote.timings import TaskRun
    from clusterkit.runtime.contract.manifest import Manifest


@dataclass(frozen=True)
class Deployed:
    """The result of `up`: changes, timings, the running release and nodes, and the health check."""

    changes: int
    seconds: float
    release: str
    nodes: tuple[NodeStatus, ...]
    probes: Probes
    changed_hosts: tuple[str, ...]
    ran: tuple[TaskRun, ...]
    servers: Report
    """The checks of the existing servers."""
    verdict: releases.Verdict
    missing_evidence: str

    def to_json(self, cluster: Cluster) -> dict[str, Any]:
        """Return the result as a JSON-serializable dict."""
        return {
            "cluster": cluster.name,
            "changes": self.changes,
            "changed_hosts": self.changed_hosts,
            "seconds": round(self.seconds, 1),
            "release": self.release,
            "verdict": self.verdict,
            "missing_evidence": self.missing_evidence,
            "probes_ms": self.probes.answers,
            "busy": self.probes.busy,
            "urls": urls.pages(cluster),
            **(self.servers.to_json() if self.servers.checks else {}),
        }


@dataclass(frozen=True)
class Restoring:
    """What the restore of a backup requires of `up`. The defaults require nothing."""

    wanted: releases.ReleaseEntry | None = None
    """The release that must be deployed."""
    has_source: bool = False
    """Whether the operator has replaced the inventory's `app_source`."""
    before_app: Callable[[Cluster], None] = lambda _: None
    """Called when the servers run, before any worker node or scheduler starts."""

    @property
    def how(self) -> releases.How:
        """The kind of deployment. A release that was rolled back to must not run its hooks again."""
        return "rollback" if self.wanted and self.wanted.how == "rollback" else "up"

    @property
    def pins(self) -> bool:
        """Whether later runs of `up` must keep the release."""
        return self.has_source or bool(self.wanted and self.wanted.pinned)

    def stored(self, cluster: Cluster) -> str:
        """Return the id of the wanted release if this machine or the hosts still have its archive, or ""."""
        is_stored = self.wanted and not self.has_source and release.targets_of(cluster, self.wanted.id)
        return self.wanted.id if self.wanted and is_stored else ""

    def check(self, cluster: Cluster, built: str) -> None:
        """Raise `ReleaseError` unless ``built`` is the id of the wanted release."""
        if (wanted := self.wanted) and release.original(wanted.id) != release.original(built):
            raise ReleaseError(
                f"no service was changed: the cluster ran release {wanted.id} ({wanted.how} by {wanted.who},"
                f" {wanted.when}, from {wanted.source}), but {cluster.app_source} builds release {built}",
                next_step="check out that version of the app, or name it with --app-source, and repeat this"
                " command with the clusterkit version of the backup; to deploy this build instead, pass"
                " --other-release",
            )


_NOT_RESTORING: Final = Restoring()


def up(  # noqa: PLR0913, PLR0915 - the options and the steps of the command
    cluster: Cluster,
    console: Console,
    bundle_path: Path | None = None,
    *,
    keep_release: bool = False,
    full: bool = False,
    allow_missing: bool = False,
    force: bool = False,
    skip_unreachable: bool = False,
    allow_stopped: bool = False,
    restoring: Restoring = _NOT_RESTORING,
) -> Deployed:
    """Deploy or update the cluster, then send a probe task through each queue of each worker node.

    ``bundle_path`` is an archive of Debian packages for offline hosts. ``keep_release`` deploys the current
    release even if the app's source has changed, and skips the servers' checks, which must not hold back a
    drain. A role runs only on the hosts where its data or the host has changed since the last deployment,
    unless ``full`` is set.
    ``allow_missing`` and the other options are those of `RolloutOptions`.

    Raises:
        PreflightError: a host or server failed a check, or this clone is outdated; the app was not changed.
        ReleaseError: a release hook or a new worker node failed. Also raised, before any service is changed,
            if the app cannot be built or imported, or can break a waiting call.
        DeployError: a step failed.
        ClusterUnhealthyError: a worker node did not respond to its probes.
    """
    if bundle_path:
        bundle.read(bundle_path)
        cluster = cluster.model_copy(update={"rabbitmq_packages": ""})  # the bundle provides RabbitMQ too
    environment = app_environment.load(cluster)
    cluster = existing_servers.resolved(addresses.resolved(cluster), force=force)
    cluster = cluster if keep_release else existing_servers.checked(cluster)
    with (
        locked_progress(cluster, "up", rollout.phases(cluster, "up"), console) as progress,
        membership.offering_to_skip(cluster, "up"),
    ):
        clone = Clone(cluster, force=force)
        clone.check_inventory()
        cluster = membership.skip(cluster, progress, unreachable=skip_unreachable)
        drain_marks.forget_gone(cluster)
        record = releases.Record.load(cluster)
        pinned = None if restoring.wanted or restoring.has_source else record.pinned(cluster)
        if pinned:
            console.print(
                f"[yellow]warning[/] {escape(pinned.why_pinned(cluster))}", highlight=False, soft_wrap=True
            )
        kept = record.current if keep_release else pinned
        everything = full or bundle_path or record.unfinished or not record.current
        known, queried = (Baseline(), Hosts(())) if everything else baseline.confirmed(cluster, progress)
        # These hosts lose services during this run, whatever their roles' data says.
        known = known.of(
            cluster.hosts.keys() - {*deployed.load(cluster).skipped, *membership.leaving(cluster)}
        )
        known = replace(known, common=baseline.common_digest(cluster))
        unknown = [host for host in cluster.hosts if host not in (*known.facts, *cluster.skipped)]
        existing = kept.id if kept else restoring.stored(cluster)
        ready = prepare.prepare(cluster, environment, progress, existing, check=unknown, known=known.facts)
        refuse_mixed_stores(ready.hosts)
        restoring.check(cluster, ready.built.id)
        if not (existing or restoring.has_source):
            clone.check_app(ready.built.id)
        if not (kept or allow_stopped):
            record.refuse_stopped(cluster, ready.built.id)
        if bundle_path:
            ready.variables["cluster_bundle"] = str(bundle_path.resolve())
        plays = _plays(cluster, ready, known, queried, progress)

        old_tasks = kept.tasks if kept else record.tasks()
        step = Rollout(cluster, ready, record, progress, restoring.how, plays, old_tasks)
        step.install()
        if step.manifest:
            _follow_app(step, step.manifest, known, queues=not (kept and keep_release))
        ready.variables["cluster_cold_start"] = not any(host.running for host in ready.hosts.values())
        step.check(allow_missing=allow_missing, allow_stopped=allow_stopped)
        cluster = step.cluster
        if plays.get("worker") and record.current and not (kept or step.is_cold or step.is_back):
            step.check_room(rollout.order_of(cluster, plays["worker"]))
        if plays:
            baseline.forget(cluster)
        existing_servers.converge(cluster, progress)
        servers = Report() if keep_release else checks.require(cluster, own=False, probe=bool(plays))
        hooks = prepare.hooks(cluster, ready, record, restoring.how, progress)
        with step.accounting(), contextlib.nullcontext() if kept else hooks.around():
            membership.stop_leaving(cluster, progress)
            shared.record_brokers(cluster)
            step.run("converge", {role: plays[role] for role in plays.keys() - {"packages", *APP_ROLES}})
            progress.notify(*map(str, () if keep_release else checks.require(cluster, own=True).flaws))
            restoring.before_app(cluster)
            is_new = restoring.pins or not (kept or record.runs(ready.built.id))
            _activate(step, is_new=is_new, pinned=restoring.pins)
            clone.record()
            _tidy_up(cluster)
            probes = checks.verify(cluster, progress, lambda found: problems.probe_advice(cluster, found))
        if any(plays.values()):
            applied = baseline.digests(ready.variables, ready.keys.secrets)
            baseline.capture(cluster, known, applied, ready.hosts, step.outcome)
        return Deployed(
            progress.changes,
            progress.seconds,
            ready.built.id,
            rollout.node_status(cluster),
            probes,
            step.outcome.changed_hosts(),
            tuple(step.outcome.ran),
            servers,
            step.verdict,
            step.missing_evidence,
        )


def _tidy_up(cluster: Cluster) -> None:
    secrets.forget(cluster)
    scale_marks.forget_replaced(cluster)
    session.merge_page_actions(cluster)  # trims the store's list, even if nobody reads the audit log


def _plays(cluster: Cluster, ready: Prepared, known: Baseline, queried: Hosts, progress: Progress) -> Plays:
    """Return the hosts on which each role must run, after the preflight checks of those that had none yet."""
    roles = ready.variables["cluster_roles"]
    wanted = baseline.digests(ready.variables, ready.keys.secrets)
    plays = known.outdated(wanted)
    if not plays:
        ready.keys.write_operator_file(cluster)
        if found := checks.status_of(cluster, lambda: queried).blockers:
            progress.done(f"checking everything, because of a problem: {found[0]}")
            plays = Baseline().outdated(wanted)
    for host in set(plays.get("packages", ())) - known.facts.keys():
        # The preflight has just looked for the same packages, except for a local cluster's servers.
        wanted = roles["packages"][host]["packages"]
        if all(ready.hosts[host].programs.get(package["names"][0]) for package in wanted):
            plays["packages"].remove(host)
    # A change to the firewall alone needs no free port, package or disk space.
    changing = {host for role, hosts in plays.items() if role != "host" for host in hosts}
    prepare.check_hosts(cluster, progress, only=sorted(changing & known.facts.keys()))
    return plays


def _follow_app(step: Rollout, manifest: Manifest, known: Baseline, *, queues: bool) -> None:
    """Take what the inventory omits from the app: its settings and, if ``queues`` is set, its queues.

    Raises:
        ReleaseError: the app's queues cannot be deployed; no service was changed.
    """
    if step.adopt(routes.derived(step.cluster, manifest, step.progress.notify) if queues else step.cluster):
        ready = step.ready
        for role, hosts in known.outdated(baseline.digests(ready.variables, ready.keys.secrets)).items():
            step.plays[role] = list(dict.fromkeys([*step.plays.get(role, ()), *hosts]))
        step.install()  # the hosts import the app with the cluster's queues


def _activate(step: Rollout, *, is_new: bool, pinned: bool = False) -> None:
    """Roll the app out to the hosts that need it. Without old nodes to protect, all start at once."""
    cluster, hosts = step.cluster, step.plays.get("worker", [])
    step.plays["footprint"] = sorted({host for hosts in step.plays.values() for host in hosts})
    if step.is_cold or not step.record.current:
        order: tuple[tuple[str, ...], ...] = (tuple(hosts),) if hosts else ()
    else:
        if is_new:  # a new host has no old nodes to compare the release with, or to go back to
            hosts = sorted(hosts, key=lambda host: not step.ready.hosts[host].running)
        order = rollout.order_of(cluster, hosts)
    step.activate(order, step.new_entry(pinned=pinned) if is_new else None)
