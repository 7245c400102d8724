"""Deploy or update a cluster: converge the servers, roll the app out, then run a health check."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from rich.markup import escape

from clusterkit.ops.build import bundle
from clusterkit.ops.config import addresses, routes, sizes, urls
from clusterkit.ops.config.host_requirements import refuse_mixed_stores
from clusterkit.ops.health import checks, problems, store_size
from clusterkit.ops.health.crashes import CrashWatch
from clusterkit.ops.health.models import Hosts
from clusterkit.ops.health.preflight.report import Report
from clusterkit.ops.operations.deploy import baseline, existing_servers, membership, prepare
from clusterkit.ops.operations.deploy.baseline import Baseline
from clusterkit.ops.operations.release import rollout
from clusterkit.ops.operations.release.rollout import APP_ROLES, Rollout
from clusterkit.ops.remote import playbook, session
from clusterkit.ops.state.clone import Clone
from clusterkit.ops.state.credentials import app_environment, secrets
from clusterkit.ops.state.records import deployed, drain_marks, releases, scale_marks, servers
from clusterkit.ops.state.sharing import shared
from clusterkit.runtime.errors import ClusterkitError

if TYPE_CHECKING:
    from collections.abc import Iterator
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
    failures: tuple[str, ...]
    unseen_tasks: tuple[str, ...]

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
            "failures": self.failures,
            "unseen_tasks": self.unseen_tasks,
            "probes_ms": self.probes.answers,
            "busy": self.probes.busy,
            "urls": urls.pages(cluster),
            **(self.servers.to_json() if self.servers.checks else {}),
        }


@dataclass(frozen=True)
class Options:
    """The options of `cluster up`. `RolloutOptions` describes those that `cluster release` has too."""

    bundle: Path | None = None
    """An archive of Debian packages for offline hosts."""
    full: bool = False
    """Run every role, even where neither its data nor the host has changed since the last deployment."""
    unpin: bool = False
    """Build the inventory's `app_source`, although a rollback or `--app-source` has pinned a release."""
    allow_missing: bool = False
    force: bool = False
    skip_unreachable: bool = False
    allow_stopped: bool = False
    verbose: bool = False


_DEFAULTS: Final = Options()
#: The roles that ansible/playbooks/first_install.yml applies besides the packages and the release.
_EARLY_ROLES: Final = ("host", "rabbitmq", "valkey")


def up(cluster: Cluster, console: Console, options: Options = _DEFAULTS) -> Deployed:
    """Deploy or update the cluster, then send a probe task through each queue of each worker node.

    Raises:
        PreflightError: a host or server failed a check, or this clone is outdated; the app was not changed.
        ReleaseError: a release hook or a new worker node failed. Also raised, before any service is changed,
            if the app cannot be built or imported, or can break a waiting call. Only the servers of a new
            cluster start before the import.
        DeployError: a step failed.
        ClusterUnhealthyError: a worker node did not respond to its probes.
    """
    deployment = Deployment(cluster, console, options)
    deployment.check_existing_servers()
    with deployment.locked():
        deployment.build(kept=None if options.unpin else deployment.pinned_release())
        deployment.check_source()
        deployment.install()
        deployment.converge_existing_servers()
        with deployment.hooks():
            deployment.converge()
            deployment.check_own_servers()
            deployment.roll_out()
            probes = deployment.verify()
        return deployment.finish(probes)


def redeploy(cluster: Cluster, console: Console) -> Deployed:
    """Deploy the current release and its queues again, even if the app's source has changed.

    The servers are not checked, because a flaw in them must not keep a host drained. Raises as `up` does.
    """
    deployment = Deployment(cluster, console)
    with deployment.locked():
        current = deployment.pinned_release() or deployment.record.current
        deployment.build(kept=current)
        deployment.check_source()
        deployment.install(derive_queues=current is None)
        existing_servers.converge(deployment.cluster, deployment.progress)
        with deployment.hooks():
            deployment.converge()
            deployment.roll_out()
            probes = deployment.verify()
        return deployment.finish(probes)


class Deployment:
    """The phases of a deployment, in the order in which `up` calls them, and the state that they share."""

    # Set by `locked`:
    progress: Progress
    record: releases.Record
    _clone: Clone
    # Set by `build`:
    ready: Prepared
    _kept: releases.ReleaseEntry | None
    _is_from_source: bool
    _known: Baseline
    _queried: Hosts
    # Set by `install`:
    rollout: Rollout

    def __init__(self, cluster: Cluster, console: Console, options: Options = _DEFAULTS) -> None:
        """Read the app's secrets and the servers' addresses, which may prompt for a passphrase."""
        if options.bundle:
            bundle.read(options.bundle)
            cluster = cluster.model_copy(update={"rabbitmq_packages": ""})  # the bundle provides RabbitMQ too
        self._console, self._options, self._servers = console, options, Report()
        self._applied: baseline.Digests = {}
        """The roles that `install` has already applied."""
        self._environment = app_environment.load(cluster)
        self.cluster = existing_servers.resolved(addresses.resolved(cluster), force=options.force)

    def check_existing_servers(self) -> None:
        """Raise `PreflightError` if a server that clusterkit does not install is unsafe. Change nothing."""
        self.cluster = existing_servers.checked(self.cluster)

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Hold the cluster lock and show progress. Refuse an outdated clone, and skip hosts if asked to."""
        cluster, options = self.cluster, self._options
        phases = rollout.phases(cluster, "up")
        with rollout.deploying(
            cluster, "up", phases, self._console, verbose=options.verbose
        ) as self.progress:
            self._clone = Clone(cluster, force=options.force)
            self._clone.check_inventory()
            self.cluster = membership.skip(cluster, self.progress, unreachable=options.skip_unreachable)
            drain_marks.forget_gone(self.cluster)
            self.record = releases.Record.load(self.cluster)
            yield

    def pinned_release(self) -> releases.ReleaseEntry | None:
        """Return the current release, with a warning, if a rollback or `--app-source` has pinned it."""
        pinned = self.record.pinned(self.cluster)
        if pinned:
            warning = f"[yellow]warning[/] {escape(pinned.why_pinned(self.cluster))}"
            self._console.print(warning, highlight=False, soft_wrap=True)
        return pinned

    def build(self, *, kept: releases.ReleaseEntry | None = None, stored: str = "") -> None:
        """Run the preflight checks on the hosts that have changed, and build the app meanwhile.

        Nothing is built if the current release is ``kept``, or if ``stored`` is the id of an earlier build.
        """
        cluster, release_id = self.cluster, kept.id if kept else stored
        self._kept, self._is_from_source = kept, not release_id
        with prepare.EarlyBuild(cluster, release_id) as early:
            if is_edited := early.has_new_source():
                playbook.preload(cluster, "preflight")
            self._find_changes()
            if self._is_new or is_edited:
                playbook.preload(cluster, "first_install" if self._is_new else "install")
            facts = self._known.facts
            unknown = [host for host in cluster.hosts if host not in (*facts, *cluster.skipped)]
            self.ready = prepare.prepare(
                cluster, self._environment, self.progress, release_id, check=unknown, known=facts, early=early
            )
        refuse_mixed_stores(self.ready.hosts)
        if resized := store_size.check(cluster, sizes.memory_of(self.ready.hosts)):
            self.progress.notify(*resized)
            for applied in self._known.applied.values():  # the size may have been changed by hand
                applied.pop("valkey", None)
        if self._options.bundle:
            self.ready.variables["cluster_bundle"] = str(self._options.bundle.resolve())

    def _find_changes(self) -> None:
        cluster, record = self.cluster, self.record
        if self._options.full or self._options.bundle or record.unfinished or not record.current:
            known, self._queried = Baseline(), Hosts(())
        else:
            known, self._queried = baseline.confirmed(cluster, self.progress)
        # These hosts lose services during this run, whatever their roles' data says.
        losing = {*deployed.load(cluster).skipped, *membership.leaving(cluster)}
        self._known = replace(known.of(cluster.hosts.keys() - losing), common=baseline.common_digest(cluster))

    def check_source(self) -> None:
        """Raise `PreflightError` if the release was built from a clone that lacks deployed changes."""
        if self._is_from_source:
            self._clone.check_app(self.ready.built.id)

    def install(self, how: releases.How = "up", *, derive_queues: bool = True) -> None:
        """Install and import the release, and check that it can replace the running one.

        No service changes, except that a new cluster's servers start meanwhile.
        ``how`` goes into the release history. ``derive_queues`` takes omitted queues from the app.
        """
        ready, record, kept, options = self.ready, self.record, self._kept, self._options
        if not (kept or options.allow_stopped):
            record.refuse_stopped(self.cluster, ready.built.id)
        plays = _plays(self.cluster, ready, self._known, self._queried, self.progress)
        old_tasks = kept.tasks if kept else record.tasks()
        step = self.rollout = Rollout(self.cluster, ready, record, self.progress, how, plays, old_tasks)
        is_cold = not any(host.running for host in ready.hosts.values())
        with self._installed(with_servers=is_cold and self._is_new):
            if step.manifest:
                _follow_app(step, step.manifest, self._known, queues=derive_queues)
            self.cluster = step.cluster
            ready.variables["cluster_cold_start"] = is_cold
            step.check(allow_missing=options.allow_missing, allow_stopped=options.allow_stopped)
        if plays.get("worker") and record.current and not (kept or step.is_cold or step.is_back):
            step.check_room(rollout.order_of(self.cluster, plays["worker"]))
        if plays:
            baseline.forget(self.cluster)

    @property
    def _is_new(self) -> bool:
        """Whether this is the first deployment of a cluster with its own servers."""
        return self.cluster.own_broker and self.cluster.own_store and not self.record.entries

    @property
    def _server_plays(self) -> Plays:
        plays = self.rollout.plays
        return {role: plays[role] for role in plays.keys() - {"packages", *APP_ROLES}}

    @contextlib.contextmanager
    def _installed(self, *, with_servers: bool) -> Iterator[None]:
        """Install the release for the block that checks it. A refusal says if the servers were started."""
        step, ready = self.rollout, self.ready
        if any(step.plays.values()):
            playbook.preload(self.cluster, "converge" if any(self._server_plays.values()) else "rollout")
        if not with_servers:
            step.install()
            yield
            return
        self._record_hosts()
        step.run_installer(
            "first_install", step.install_plays | {role: step.plays.get(role, []) for role in _EARLY_ROLES}
        )
        digests = baseline.digests(ready.variables, ready.keys.secrets)
        self._applied = {role: digests[role] for role in _EARLY_ROLES}
        try:
            if step.install_plays["release"] - step.outcome.manifests().keys():
                step.install()
            yield
        except ClusterkitError as error:
            error.args = (str(error).replace("nothing was changed", "the app was not started", 1),)
            down = self.cluster.command("cluster down")
            self.progress.notify(
                f"the new cluster's broker and result store keep running; to stop them, run {down}"
            )
            raise

    def _record_hosts(self) -> None:
        membership.stop_leaving(self.cluster, self.progress)
        shared.record_brokers(self.cluster)

    def converge_existing_servers(self) -> None:
        """Declare the users and queues on servers that clusterkit does not install, and probe the servers."""
        existing_servers.converge(self.cluster, self.progress)
        self._servers = checks.require(self.cluster, own=False, probe=bool(self.rollout.plays))

    @contextlib.contextmanager
    def hooks(self) -> Iterator[None]:
        """Run a new release's hooks around the block, and add to any error how far the release got."""
        hooks = prepare.hooks(self.cluster, self.ready, self.record, self.rollout.how, self.progress)
        with self.rollout.accounting(), contextlib.nullcontext() if self._kept else hooks.around():
            yield

    def converge(self) -> None:
        """Configure and start the broker, the store and the other servers: ansible/playbooks/converge.yml."""
        self._record_hosts()
        plays, wanted = self._server_plays, baseline.digests(self.ready.variables, self.ready.keys.secrets)
        # The app's queues and settings may have changed a role's data since it was applied.
        done = {role for role, digests in self._applied.items() if digests == wanted[role]}
        remaining = {role: plays[role] for role in plays.keys() - done}
        if any(plays.values()):
            playbook.preload(self.cluster, "rollout")
        self.rollout.run("converge", remaining | {"queues": plays.get("rabbitmq", [])})

    def check_own_servers(self) -> None:
        """Raise `PreflightError` if a server that `converge` has started is unsafe. Warn of lesser flaws."""
        self.progress.notify(*map(str, checks.require(self.cluster, own=True).flaws))
        if self.rollout.plays.get("valkey"):
            store_size.require_fit(self.cluster)

    def roll_out(self, *, pin: bool = False) -> None:
        """Switch the workers, schedulers and Flower to the release. With ``pin``, later runs keep it."""
        is_unpinned = self._options.unpin and self.record.pinned(self.cluster) is not None
        is_new = pin or is_unpinned or not (self._kept or self.record.runs(self.ready.built.id))
        _activate(self.rollout, is_new=is_new, pinned=pin)
        self._clone.record()
        _tidy_up(self.cluster)

    def verify(self) -> Probes:
        """Probe each queue of each worker node, failing at once if one exits. Then check the scheduler."""
        cluster, step = self.cluster, self.rollout
        watch = CrashWatch(cluster, step.outcome, playbook.app_secrets(cluster, self.ready.variables))
        advice = problems.start_advice if step.is_cold else problems.probe_advice
        probes = checks.verify(cluster, self.progress, partial(advice, cluster), watch=watch)
        logs = cluster.command("cluster logs", "--service", "scheduler")
        checks.verify_scheduler(cluster, self.progress, f"the app may block during its start; check {logs}")
        return probes

    def finish(self, probes: Probes) -> Deployed:
        """Save the state that the next deployment compares against, and return the result."""
        ready, step = self.ready, self.rollout
        if any(step.plays.values()):
            applied = baseline.digests(ready.variables, ready.keys.secrets)
            baseline.capture(self.cluster, self._known, applied, ready.hosts, step.outcome)
        nodes, warnings = rollout.node_status(self.cluster, ready.environment)
        return Deployed(
            self.progress.changes,
            self.progress.seconds,
            ready.built.id,
            nodes,
            probes,
            step.outcome.changed_hosts(),
            tuple(step.outcome.ran),
            self._servers,
            step.verdict,
            step.missing_evidence,
            step.failures + warnings,
            step.unseen_tasks,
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
        if blockers := checks.status_of(cluster, lambda: queried).blockers:
            progress.done(f"checking everything, because of a problem: {blockers[0]}")
            plays = Baseline().outdated(wanted)
    for host in set(plays.get("packages", ())) - known.facts.keys():
        # The preflight has just looked for the same packages, except for a local cluster's servers.
        wanted = roles["packages"][host]["packages"]
        programs = {**ready.hosts[host].programs, **servers.programs(cluster)}
        if all(programs.get(package["names"][0]) for package in wanted):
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
