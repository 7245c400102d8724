"""Roll a release out without downtime: a canary first, then in batches. Used by up, release and rollback.

Every host installs and imports the release before any host switches to it. New worker nodes start next to the
old nodes (but see `stop_first`), so capacity never drops, and `canary` compares the two before the
old nodes stop. Clients may send a newly added task only after all workers have that task. Clients stop
sending a removed task before any worker loses that task.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final

from rich.markup import escape

from clusterkit.ops.common.errors import DeployError, ReleaseError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.config import addresses, advisories, app_report, app_settings, topology
from clusterkit.ops.health import checks
from clusterkit.ops.inventory.hooks import Hooks
from clusterkit.ops.inventory.model.app import checked_source
from clusterkit.ops.inventory.model.workers import RESIZED_POOLS
from clusterkit.ops.operations.deploy import extra_vars, membership, prepare
from clusterkit.ops.operations.release import compatibility, stop_first
from clusterkit.ops.operations.release.canary import Watch
from clusterkit.ops.operations.release.canary_runs import Releases
from clusterkit.ops.operations.release.compatibility import Interface
from clusterkit.ops.remote import handover_server, playbook, session
from clusterkit.ops.remote.handover_server import Checks
from clusterkit.ops.state.clone import Clone
from clusterkit.ops.state.credentials import app_environment
from clusterkit.ops.state.lock import add_to_audit, cluster_lock
from clusterkit.ops.state.records import deployed, logins, releases
from clusterkit.ops.state.sharing import old_cluster, snapshot
from clusterkit.runtime.contract.masking import masked
from clusterkit.runtime.errors import BadInputError, ClusterkitError, InterruptedByUserError
from clusterkit.runtime.monitor.queues.dead_message import readable
from clusterkit.runtime.release.checks import review
from clusterkit.runtime.util.plurals import counted

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Sequence

    from celery import Celery
    from rich.console import Console

    from clusterkit.ops.health.models import NodeStatus
    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.operations.deploy.prepare import Prepared
    from clusterkit.ops.remote.playbook import Outcome, PlaybookError, Plays
    from clusterkit.ops.state.credentials.app_environment import AppEnvironment
    from clusterkit.ops.state.records.releases import Record, ReleaseEntry
    from clusterkit.runtime.contract.manifest import Manifest, Signatures
    from clusterkit.runtime.release.checks.report import Report

#: Task name -> its queue, or None for the default queue.
Tasks = dict[str, str | None]

#: The roles that a rollout applies. The others make up the servers.
APP_ROLES: Final = ("release", "worker", "scheduler", "flower")
#: The default batch is a third of the worker hosts, and at least two.
_BATCH_DIVISOR, _MIN_BATCH = 3, 2
_OVERRIDE: Final = "if you know that the defect is fixed, pass --allow-stopped"


@dataclass(frozen=True)
class RolloutOptions:
    """Options for a release or rollback.

    ``canary`` is the first host to update (default: the first host with worker nodes). The other hosts follow
    in batches of ``serial`` (default: a third of the hosts, at least two). ``allow_missing`` accepts a
    release that can break waiting calls (`compatibility`). ``force`` deploys from a clone that
    lacks the last deployment's changes. ``skip_unreachable`` leaves out the hosts that SSH cannot reach.
    ``allow_stopped`` deploys a release that the canary check has stopped, or a later one without evidence.
    """

    canary: str = ""
    serial: int = 0
    allow_missing: bool = False
    force: bool = False
    skip_unreachable: bool = False
    allow_stopped: bool = False
    verbose: bool = False


DEFAULT_OPTIONS: Final = RolloutOptions()


@dataclass(frozen=True)
class RolloutResult:
    """The result of a rollout: the new and previous release ids, the batches of hosts and the duration.

    ``verdict`` is that of the canary check, and ``missing_evidence`` says why a new release has not passed.
    ``failures`` are warnings about the tasks that failed meanwhile, on either release, and about the
    receivers of start-up signals that have raised.
    ``unseen_tasks`` are those that the canary check, if it ran, did not see succeed on the new release.
    """

    release: str
    before: str
    batches: tuple[tuple[str, ...], ...]
    seconds: float
    nodes: tuple[NodeStatus, ...]
    verdict: releases.Verdict = ""
    missing_evidence: str = ""
    failures: tuple[str, ...] = ()
    unseen_tasks: tuple[str, ...] = ()


@dataclass(frozen=True)
class KnownRelease:
    """A release in the cluster's deployment history.

    ``hosts`` lists the hosts that run the release, and ``installed`` the hosts that have it on disk.
    """

    entry: ReleaseEntry
    hosts: tuple[str, ...]
    installed: tuple[str, ...]
    current: bool


def release(
    cluster: Cluster, console: Console, *, source: str = "", options: RolloutOptions = DEFAULT_OPTIONS
) -> RolloutResult:
    """Build the app and roll it out. ``source`` overrides the inventory's app_source.

    Raises:
        ReleaseError: the release cannot be built or imported, or can break waiting calls; or a
            new worker or a hook failed. Hosts that have not switched keep running the old release. If the
            release ran a task worse than the old one, the other hosts have returned to the old release too.
        ClusterUnhealthyError: all hosts switched, but a worker node failed the health check.
        PreflightError, DeployError, BadInputError: see `up.up`.
    """
    require_app(cluster)
    built_from = cluster.model_copy(update={"app_source": source_option(source)}) if source else cluster
    return _roll(built_from, console, options, "release", pinned=bool(source))


def source_option(source: str) -> str:
    """Return the value of the option `--app-source`. Raise `BadInputError` if it is invalid."""
    try:
        return checked_source(source)
    except ValueError as error:
        raise BadInputError(
            f"--app-source: {error}",
            next_step="correct --app-source, or omit it to build the inventory's app_source",
        ) from None


def rollback(
    cluster: Cluster, console: Console, *, release_id: str = "", options: RolloutOptions = DEFAULT_OPTIONS
) -> RolloutResult:
    """Roll back to ``release_id`` (default: the previous release) without building it again.

    Raises:
        BadInputError: the release is unknown or too old.
        ReleaseError, ClusterUnhealthyError: as for `release`, except that a change to a task is refused
            only if a call that it breaks was seen.
    """
    require_app(cluster)
    record = releases.Record.load(cluster)
    entry = record.find(release_id) if release_id else record.previous()
    if entry is None:
        known = ", ".join(dict.fromkeys(entry.id for entry in record.entries)) or "none"
        what = f"release {release_id!r} was never deployed" if release_id else "there is no previous release"
        raise BadInputError(
            f"{what} on cluster {cluster.name!r}; known releases: {known}",
            next_step=f"name one that {cluster.command('cluster releases')} lists and that was not withdrawn",
        )
    if old_cluster.is_old_release(entry.signatures):
        raise BadInputError(
            f"release {entry.id} was built by a clusterkit older than {old_cluster.OLDEST}",
            next_step=f"build that version of the app again with {cluster.command('cluster release')}",
        )
    built_from = cluster.model_copy(update={"app_source": entry.source})
    return _roll(built_from, console, options, "rollback", entry.id, pinned=True)


def require_app(cluster: Cluster) -> None:
    """Raise `BadInputError` if no host of ``cluster`` runs the app."""
    if cluster.servers_only:
        raise BadInputError(
            f"cluster {cluster.name!r} has no releases of the app, because all of its nodes are external",
            next_step="deploy the app's image with the tool that runs it: docs/howto/external-workers.md",
        )


def roll(cluster: Cluster, console: Console, release_id: str) -> RolloutResult:
    """Roll out the already built release ``release_id``, without the hooks and the canary's comparison."""
    unjudged = cluster.canary.model_copy(update={"compare": False})
    without = cluster.model_copy(update={"hooks": Hooks(), "canary": unjudged})
    return _roll(without, console, RolloutOptions(allow_stopped=True), "release", release_id)


def batches(
    workers: Sequence[str], idle: Collection[str], canary: str, serial: int
) -> tuple[tuple[str, ...], ...]:
    """Split the worker hosts into batches: the canary, then ``serial`` hosts at a time.

    ``idle`` hosts have no worker nodes and cannot validate a release, so they come last.

    Raises:
        BadInputError: the canary is not a worker host, or has no worker nodes.
    """
    working = [host for host in workers if host not in idle]
    if canary and canary not in working:
        what = "has no active worker nodes" if canary in workers else "is not a worker host of this cluster"
        raise BadInputError(
            f"--canary {canary} {what}",
            next_step=f"set --canary (the host to update first) to one of: {', '.join(working)}",
        )
    first = canary or next(iter(working), "")
    rest = [host for host in working if host != first]
    size = serial or max(len(working) // _BATCH_DIVISOR, _MIN_BATCH)
    shares = [tuple(rest[at : at + size]) for at in range(0, len(rest), size)]
    last = tuple(host for host in workers if host in idle)
    return tuple(hosts for hosts in ((first,) if first else (), *shares, last) if hosts)


def order_of(
    cluster: Cluster, workers: Sequence[str], options: RolloutOptions = DEFAULT_OPTIONS
) -> tuple[tuple[str, ...], ...]:
    """Return the `batches` of ``workers``, without the skipped hosts.

    A host that has missed a deployment comes late: it runs no current nodes that a canary could go back to.
    """
    behind = deployed.load(cluster).skipped
    hosts = sorted((host for host in workers if host not in cluster.skipped), key=behind.__contains__)
    return batches(hosts, idle_hosts(cluster), options.canary, options.serial)


def _roll(  # noqa: PLR0913 - options by name
    cluster: Cluster,
    console: Console,
    options: RolloutOptions,
    how: releases.How,
    release_id: str = "",
    *,
    pinned: bool = False,
) -> RolloutResult:
    environment = app_environment.load(cluster)
    cluster = addresses.resolved(cluster)
    names = phases(cluster, "install", "rollout")
    with deploying(cluster, how, names, console, verbose=options.verbose) as progress:
        clone = Clone(cluster, force=options.force)
        clone.check_inventory()
        cluster = membership.skip(cluster, progress, unreachable=options.skip_unreachable, servers=False)
        order = order_of(cluster, cluster.group("workers"), options)
        groups = (cluster.group(group) for group in extra_vars.APP_GROUPS)
        app_hosts = sorted({host for hosts in groups for host in hosts}.difference(cluster.skipped))
        record = releases.Record.load(cluster)
        before = record.current
        playbook.preload(cluster, "install")
        ready = prepare.prepare(cluster, environment, progress, release_id, check=app_hosts, known={})
        if not (release_id or options.allow_stopped):
            record.refuse_stopped(cluster, ready.built.id)
        if not (release_id or pinned):
            clone.check_app(ready.built.id)
        plays = {role: list(ready.variables["cluster_roles"][role]) for role in APP_ROLES}
        plays["packages"] = [name for name, facts in ready.hosts.items() if not all(facts.programs.values())]
        old_tasks = record.tasks() or releases.tasks_of_clients(cluster)
        rollout = Rollout(cluster, ready, record, progress, how, plays, old_tasks)
        playbook.preload(cluster, "rollout")
        rollout.install()
        rollout.adopt(cluster)
        with _explaining_what_up_builds(cluster, record, other_source=pinned):
            _check_consumer_timeout(cluster, rollout.cluster)
            cluster = rollout.cluster
            rollout.check(allow_missing=options.allow_missing, allow_stopped=options.allow_stopped)
        _check_queues(cluster)
        rollout.check_servers(order)
        with rollout.accounting(), prepare.hooks(cluster, ready, record, how, progress).around():
            membership.stop_leaving(cluster, progress)
            rollout.activate(order, rollout.new_entry(pinned=pinned))
            clone.record()
            add_to_audit(host for batch in order for host in batch)
            _health_check(cluster, progress)
        if cluster.external:
            progress.notify(f"external nodes keep their version of the app: {', '.join(cluster.external)}")
        # Only for the report, so it must not fail the hooks.
        nodes, warnings = node_status(cluster, ready.environment)
        judged = rollout.verdict, rollout.missing_evidence, rollout.failures + warnings, rollout.unseen_tasks
        return RolloutResult(
            ready.built.id, before.id if before else "", order, progress.seconds, nodes, *judged
        )


@contextlib.contextmanager
def _explaining_what_up_builds(
    cluster: Cluster, record: releases.Record, *, other_source: bool
) -> Iterator[None]:
    """Complete an error's advice to deploy a version with `cluster up`, if that would deploy another one."""
    try:
        yield
    except ReleaseError as error:
        if f"deploy this version with {cluster.command('cluster up')}" in f"{error} {error.next_step}":
            if other_source:
                error.next_step += ". First point the inventory's `app_source` at this version"
            if record.pinned(cluster):
                error.next_step += (
                    f". The release is pinned, so run {cluster.command('cluster up', '--unpin')}"
                )
        raise


@contextlib.contextmanager
def deploying(
    cluster: Cluster, how: releases.How, names: list[str], console: Console, *, verbose: bool
) -> Iterator[Progress]:
    """Hold the cluster lock, and yield the progress display of the phases ``names``, which keeps a log."""
    path, title = cluster.state_dir / "ansible" / "deployment.log", f"cluster {cluster.name}: {how}"
    with cluster_lock(cluster):
        path.parent.mkdir(mode=0o700, exist_ok=True)
        path.touch(0o600)
        with (
            path.open("wb", buffering=0) as log,
            Progress(title, names, console, detail="verbose" if verbose else "brief", log=log) as progress,
            membership.offering_to_skip(cluster, how),
            playbook.preloading(),
        ):
            yield progress


def phases(cluster: Cluster, *playbooks: str) -> list[str]:
    """Return the progress phases of a deployment that runs ``playbooks``."""
    plays = (name for playbook_name in playbooks for name in playbook.phases(cluster, playbook_name))
    return [prepare.PREFLIGHT, prepare.BUILD, *plays, checks.PROBE]


def idle_hosts(cluster: Cluster) -> list[str]:
    """Return the worker hosts that have no worker nodes, such as drained hosts."""
    return [host for host in cluster.group("workers") if not cluster.nodes_on(host)]


@dataclass
class Rollout:
    """The steps that put a release on the hosts: `install`, `check`, then `activate`. Hold the cluster lock.

    Attributes:
        how: The command that deploys the release.
        plays: The hosts on which each role must run.
        old_tasks: The tasks of the release that is being replaced.
        outcome: The results of the playbooks that have run so far.
        verdict, missing_evidence, unseen_tasks: As in `RolloutResult`, after `activate`.
        failures: As in `RolloutResult`, after `accounting`.
    """

    cluster: Cluster
    ready: Prepared
    record: Record
    progress: Progress
    how: releases.How
    plays: Plays
    old_tasks: Tasks
    outcome: Outcome = field(default_factory=playbook.Outcome)
    verdict: releases.Verdict = ""
    missing_evidence: str = ""
    failures: tuple[str, ...] = ()
    unseen_tasks: tuple[str, ...] = ()
    _stops: Sequence[ReleaseEntry] = ()
    _allow_stopped: bool = False
    _since: str = ""
    _switched: Sequence[str] = ()
    _before: Cluster | None = None
    _may_break_calls: bool = False
    _report: Report | None = None

    @property
    def manifest(self) -> Manifest | None:
        """The description of the app, or None if nothing about it changed, so that no host imported it."""
        return self.outcome.manifest() if self.outcome.of(playbook.Task.INSTALL_RELEASE) else None

    @property
    def tasks(self) -> Tasks:
        """The tasks of the release that is being deployed."""
        return self.manifest["tasks"] if self.manifest else self.old_tasks

    @property
    def signatures(self) -> Signatures | None:
        """The parameters of `tasks`, or None if the release does not report them."""
        entry = self.record.find(self.ready.built.id)
        return self.manifest.get("signatures") if self.manifest else entry.signatures if entry else None

    @property
    def _findings(self) -> list[str] | None:
        """The marks of the compatibility report. If no host imported the app, they are unchanged."""
        current = self.record.current
        return self._report.marks() if self._report else current.findings if current else None

    @functools.cached_property
    def _replacing(self) -> Cluster:
        """The cluster with each node's `stop_first`. `check` reads it before the history changes."""
        return stop_first.decided(self.cluster, self.record, self.signatures)

    @property
    def _all_stop_first(self) -> bool:
        nodes = [node for node in self._replacing.worker_nodes if not node.external]
        return bool(nodes) and all(node.stop_first for node in nodes)

    @property
    def is_cold(self) -> bool:
        """Whether no service of the cluster was running when the deployment started."""
        return bool(self.ready.variables.get("cluster_cold_start"))

    @property
    def is_back(self) -> bool:
        """Whether this is a rollback, or the return from an unfinished release to the current one."""
        return self.how == "rollback" or self.record.undoes(self.ready.built.id)

    def _is_new_code(self, release_id: str) -> bool:
        """Return whether ``release_id`` replaces another release, other than on the way back."""
        current = self.record.current
        return bool(current and release_id != current.id and self.how != "rollback")

    @property
    def _why_not_compared(self) -> str:
        """Why the canary check cannot run; "" if it can."""
        if not self.cluster.canary.compare:
            return "`canary.compare` is off"
        if self.cluster.stock:
            return "workers with `celery_settings: stock` cannot be compared"
        if self.is_cold:
            return "no old worker node was running"
        return "each old worker node stops first (`stop_first`)" if self._all_stop_first else ""

    def run(self, name: str, plays: Plays, **variables: Any) -> None:
        """Run the playbook ``name`` for the roles and hosts in ``plays``, unless there are none."""
        if any(plays.values()):
            given = playbook.limited(self.ready.variables | variables, plays)
            self.outcome.add(playbook.run(self.cluster, name, given, self.progress))

    def run_installer(self, name: str, plays: Plays) -> None:
        """Run a playbook that installs the packages and the release. Warn of new, vulnerable servers."""
        self.ready.keys.write_operator_file(self.cluster)
        with ThreadPoolExecutor(1) as pool:  # the checks that follow need Celery
            pool.submit(importlib.import_module, "clusterkit.ops.health.status")
            self.run(name, plays)
        # The preflight cannot tell these versions: a blank host has no package lists.
        results = self.outcome.results.pop(playbook.Task.INSTALL_PACKAGES, {})
        hosts = {
            host: replace(self.ready.hosts[host], servers=result.get("servers", {}))
            for host, result in results.items()
        }
        if advisories.concern_deployments(self.cluster):
            self.progress.notify(*map(str, advisories.of_installed(self.cluster, hosts)))

    def install(self) -> None:
        """Install and import the app wherever one of its services will change. No service changes yet.

        Raises:
            ReleaseError: the app cannot be imported.
        """
        self.run_installer("install", self.install_plays)

    @property
    def install_plays(self) -> Plays:
        """The hosts that need packages, and those that need the release."""
        hosts = dict.fromkeys(host for role in APP_ROLES for host in self.plays.get(role, ()))
        # The play that installs Alertmanager also validates its configuration.
        monitors = self.plays.get("prometheus", []) if self.cluster.alerts.types else []
        packages = dict.fromkeys([*self.plays.get("packages", []), *monitors])
        return {"packages": list(packages), "release": list(hosts)}

    def adopt(self, cluster: Cluster) -> bool:
        """Continue with ``cluster`` and the installed app's settings. Return whether anything changed."""
        before, ready = self.cluster, self.ready
        self.cluster = app_settings.adopted(cluster, self.manifest) if self.manifest else cluster
        if self.cluster == before:
            return False
        self._before = cluster
        updated = extra_vars.for_release(
            self.cluster, ready.keys, ready.environment, ready.built, ready.hosts
        )
        ready.variables.update(updated, cluster_bundle=ready.variables["cluster_bundle"])
        return True

    def check(self, *, allow_missing: bool, allow_stopped: bool = False) -> None:
        """Check that the installed release can replace the running one.

        Raises:
            ReleaseError: the compatibility report has an error, the release can break a waiting call, or
                it follows a stopped release and cannot be compared.
        """
        self._allow_stopped = allow_stopped
        if self._is_new_code(self.ready.built.id):
            self._stops = [stop for stop in self.record.stops() if stop.blamed in ("", *self.tasks)]
        if self._stops and self._why_not_compared and not allow_stopped:
            raise ReleaseError(
                f"nothing was changed: {self._stops[0].why_stopped}, and this release cannot show that it is"
                f" fixed, because {self._why_not_compared}",
                next_step=_OVERRIDE,
            )
        canary = self.cluster.canary
        needs_evidence = canary.compare and canary.require_evidence and self._is_new_code(self.ready.built.id)
        if self._all_stop_first and needs_evidence:
            raise ReleaseError(
                f"nothing was changed: `canary.require_evidence` is set, but {self._why_not_compared}",
                next_step="unset that key, or set `stop_first: false` on the nodes that can run twice on a"
                " host: docs/howto/release.md#stop-the-old-node-first",
            )
        self._may_break_calls = allow_missing
        is_back = self.is_back
        if self.manifest:
            self._report = app_report.of(self.cluster, self.outcome.manifests(), self.record)
            app_report.enforce(self.cluster, self._report, self.progress.notify, is_back=is_back)
        if self.manifest and not self.cluster.servers_only:
            old = compatibility.running(self.record) or [Interface(self.old_tasks)]
            new = Interface(self.tasks, self.signatures)
            notes = compatibility.check(self.cluster, old, new, accept=allow_missing, is_back=is_back)
            self.progress.notify(*notes)

    def check_servers(self, order: Sequence[Sequence[str]]) -> None:
        """Check the servers as `up` does. The way back may be an emergency, so it only gets a warning.

        Raises:
            PreflightError, ClusterUnreachableError: see `checks.require` and `check_room`.
        """
        try:
            self.check_room(order)
            checks.require(self.cluster, own=False, probe=not self.is_back)
            self.progress.notify(*map(str, checks.require(self.cluster, own=True).flaws))
        except ClusterkitError as error:
            if not self.is_back:
                raise
            self.progress.notify(f"going back, although {error}")

    def check_room(self, order: Sequence[Sequence[str]]) -> None:
        """Raise `PreflightError` if the broker has too few free connections for a batch of ``order``."""
        cores = ({host: self.ready.hosts[host].cores for host in batch} for batch in order)
        checks.require_room(self._replacing, cores)

    @contextlib.contextmanager
    def accounting(self) -> Iterator[None]:
        """Set `failures` after the block, or add them to its error, with how far the release got."""
        cluster, release_id, current = self.cluster, self.ready.built.id, self.record.current
        is_release = current and (self.how != "up" or current.id != release_id)
        since = datetime.now(UTC).replace(microsecond=0)  # RabbitMQ dates dead letters in whole seconds
        self._since = since.isoformat()
        try:
            yield
        except ClusterkitError as error:
            if is_release and not (cluster.servers_only or isinstance(error, InterruptedByUserError)):
                from clusterkit.ops.queues import dead_letters  # noqa: PLC0415 - imports Celery

                hosts = f"{len(self._switched)} of {len(cluster.group('workers'))} worker hosts"
                names = f": {', '.join(self._switched)}" if self._switched else ""
                lines = str(error), f"release {release_id} is deployed on {hosts}{names}"
                error.args = ("\n".join([*lines, *dead_letters.describe_since(cluster, since)]),)
            raise
        if is_release and not cluster.servers_only:
            from clusterkit.ops.queues import dead_letters  # noqa: PLC0415 - imports Celery

            self.failures = tuple(dead_letters.describe_since(cluster, since, as_warnings=True))

    def new_entry(self, *, pinned: bool = False) -> ReleaseEntry:
        """Return the history's entry. It starts before the hooks, as a migration can fail tasks."""
        source = self.cluster.app_source
        entry = releases.new_entry(self.ready.built.id, self.how, source, self.tasks, pinned=pinned)
        return replace(
            entry, when=self._since or entry.when, signatures=self.signatures, findings=self._findings
        )

    def activate(self, order: tuple[tuple[str, ...], ...], entry: ReleaseEntry | None) -> None:
        """Switch the worker hosts batch by batch in ``order``, then the schedulers and Flower.

        ``entry`` is added to the release history. It is None if the current release is deployed again.

        Raises:
            ReleaseError: a new worker node failed. Hosts that have not switched keep their old nodes. If
                the release ran a task worse than the old one, the other hosts have switched back.
            DeployError: another step failed.
            InterruptedByUserError: Ctrl-C. A release that was still being compared has been withdrawn.
        """
        cluster, record, release_id = self.cluster, self.record, self.ready.built.id
        if self.manifest and (self.how == "up" or record.is_new(release_id)):  # `up` may change the broker
            self.progress.notify(*checks.priority_notes(cluster, self.manifest))
        membership.pause_skipped(cluster, self.progress)
        if entry:
            record.start(entry)
        session.note_commit(cluster, release_id, self.ready.built.commit)
        known = releases.tasks_of_clients(cluster)
        self._withdraw_tasks(known)
        plays = {role: self.plays.get(role, []) for role in (*APP_ROLES, "footprint")}
        watch = self._watch(entry)
        if order and record.current and not self.is_cold and (names := stop_first.names(self._replacing)):
            self.progress.notify(stop_first.note(names))
        node_checks = Checks(cluster.canary.start_timeout, watch)
        try:
            self._switch(plays, order, node_checks)
        except playbook.PlaybookError as error:
            raise self._recover(error, order, known, node_checks, watch, is_new=bool(entry)) from None
        except playbook.PlaybookInterruptedError as error:
            if watch and error.plays <= len(order):
                raise self._interrupt(watch, order[: error.plays], known) from None
            raise (error if watch else self._not_withdrawn(entry) or error) from None
        self._switched = [host for batch in order for host in batch]
        if watch:
            self.verdict, self.missing_evidence = watch.verdict, watch.lacks()
            self.unseen_tasks = watch.unseen_tasks()
            record.judge(watch.verdict)
            self._show_verdict(watch)
        elif self._is_new_code(release_id) and not cluster.servers_only:
            self.missing_evidence = self._why_not_compared
        add_to_audit(release=release_id)
        snapshot.save_app_settings(cluster)
        self.ready.keys.write_cluster_files(cluster, self.tasks)
        session.note_tasks(cluster)
        self.ready.app_variables.save()
        self.progress.notify(*logins.record(cluster))
        if entry:
            record.complete()
        else:
            record.discard_unfinished()
            record.update_tasks(self.tasks, self.signatures, self._findings)

    def _show_verdict(self, watch: Watch) -> None:
        if watch.was_idle():  # the command's last line says that evidence is missing
            self.progress.done(watch.summary())
        else:
            self.progress.notify(watch.summary(), *watch.remarks())

    def _recover(  # noqa: PLR0913 - the state of the rollout
        self,
        error: PlaybookError,
        order: tuple[tuple[str, ...], ...],
        known: Tasks,
        node_checks: Checks,
        watch: Watch | None,
        *,
        is_new: bool,
    ) -> Exception:
        """Undo or record a rollout whose playbook has failed, and return the error to raise."""
        done = order[: max(error.plays - 1, 0)]  # the batches are the first plays
        self._restore_sizes()
        if watch and watch.refusal:
            return self._stop(watch, done, order[len(done)], known)
        if watch and watch.was_canceled:  # a task may have killed a node, unlike on an idle cluster
            self.record.judge("stopped", "a new worker node exited during the comparison")
        if done:
            self._leave_unfinished(done, is_new=is_new)
        elif order:
            self._abandon(known, is_new=is_new)
        if done == order or not self.record.current or self.is_cold:
            return error  # no host kept an old node
        return self._failed(done, order[len(done)], error, node_checks, is_new=is_new)

    def _switch(self, plays: Plays, order: Sequence[Sequence[str]], node_checks: Checks, **more: Any) -> None:
        """Run the rollout's ``plays``, with the worker hosts in the batches of ``order``."""
        plays = plays | {"worker": [host for batch in order for host in batch]}
        with handover(self.cluster, node_checks) as command:
            sizes = [len(batch) for batch in order] or [1]
            more["cluster_stop_first"] = [f"worker-{name}" for name in stop_first.names(self._replacing)]
            self.run("rollout", plays, **more, cluster_rollout_sizes=sizes, cluster_handover=command)

    def _watch(self, entry: ReleaseEntry | None) -> Watch | None:
        """Return the judge of a release that replaces another, or None.

        The way back is never judged: neither a rollback, nor the current release after an unfinished one.
        """
        current, cluster = self.record.current, self.cluster
        if not (entry and current and self._is_new_code(entry.id)) or self._why_not_compared:
            return None
        tasks = review.required_tasks(self.tasks)
        compared = Releases(
            entry.id, current.id, tasks, self._may_break_calls, self._stops, self._allow_stopped
        )
        nodes = [node for host in self.plays.get("worker", ()) for node in self._replacing.nodes_on(host)]
        return Watch(cluster.canary, compared, self.progress.doing, nodes)

    def _stop(
        self, watch: Watch, done: Sequence[Sequence[str]], hosts: Sequence[str], known: Tasks
    ) -> ReleaseError:
        """Undo a release that ``watch`` refused on ``hosts`` after the batches ``done``. Return its error."""
        self.record.judge(watch.verdict, watch.regression, watch.blamed, as_sender=watch.as_sender)
        where = ", ".join(hosts) if done else f"the canary {hosts[0]}"
        example = masked(watch.example, playbook.app_secrets(self.cluster, self.ready.variables))
        staying = sorted(node for node in watch.unpaired if node.partition("@")[2] in hosts)
        state, repair = self._return([host for batch in done for host in batch], known, staying)
        fate = "stopped" if watch.regression else "withdrawn"
        lines = [
            f"release {self.ready.built.id} was {fate} on {where}: {watch.refusal}",
            *(f"  {readable(line)}" for line in example.splitlines()),
            *watch.remarks(),
            state,
        ]
        advice = (
            "fix the app, or if the change is intended, set `canary: {compare: false}` in the inventory and"
            " pass --allow-stopped"
            if watch.regression
            else "release again under load, raise `canary.seconds`, or unset `canary.require_evidence`"
        )
        if not watch.regression and watch.owes_evidence():
            advice = f"release again while that task runs, or {_OVERRIDE}"
        return ReleaseError("\n".join(lines), next_step=f"{repair}; {advice}")

    def _interrupt(
        self, watch: Watch, begun: Sequence[Sequence[str]], known: Tasks
    ) -> InterruptedByUserError:
        """Undo a release on the batches ``begun``, because the user pressed Ctrl-C. Return its error."""
        self.progress.notify("withdrawing the new release; press Ctrl-C again to leave it running")
        self.record.judge(watch.verdict, watch.regression, watch.blamed, as_sender=watch.as_sender)
        self._restore_sizes()
        state, repair = self._return([host for batch in begun for host in batch], known, failed=False)
        lines = [f"release {self.ready.built.id} was interrupted", *watch.remarks(), state]
        return InterruptedByUserError("\n".join(lines), next_step=repair)

    def _not_withdrawn(self, entry: ReleaseEntry | None) -> InterruptedByUserError | None:
        """Return the error for Ctrl-C in a release that is not compared, or None for another deployment."""
        if not (entry and self._is_new_code(entry.id)):
            return None
        return InterruptedByUserError(
            f"release {entry.id} was interrupted. It is not withdrawn, because it was not compared:"
            f" {self._why_not_compared}. Worker nodes may be stopped, or run either release",
            next_step=f"run the command again to finish, or {self.cluster.command('cluster rollback')}",
        )

    def _return(
        self, hosts: Sequence[str], known: Tasks, staying: Sequence[str] = (), *, failed: bool = True
    ) -> tuple[str, str]:
        """Switch ``hosts`` back to the current release. The nodes ``staying`` keep the new one.

        Return a sentence about what runs now, and the steps that repair the rest.
        """
        cluster = self.cluster
        try:
            if hosts:
                self._switch({}, [hosts], Checks(cluster.canary.start_timeout), **self._current_variables())
        except playbook.PlaybookError as error:
            self._leave_unfinished([hosts], is_new=True)
            state = f"{', '.join(hosts)} could not return to the previous release:\n{error}"
        else:
            if staying:
                self._leave_unfinished([[node.partition("@")[2] for node in staying]], is_new=True)
                state = f"Nodes that replaced none still run the new release: {', '.join(staying)}"
            else:
                self.record.abandon(failed=failed)
                self._restore_tasks(known)
                state = (
                    f"Some hosts may still run the earlier release {self.record.unfinished.id}."
                    if self.record.unfinished
                    else "No worker host runs the new release."
                    " Tasks that wait for a retry will use the old one."
                )
        if current := self.record.current:
            both = Interface(self.tasks, self.signatures), Interface(current.tasks, current.signatures)
            state = f"{state}\n{compatibility.stranded(cluster, *both)}".rstrip()
        first = f"run {cluster.command('cluster rollback')}, then " if self.record.unfinished else ""
        return state, first + self._repair

    def _restore_sizes(self) -> None:
        """Undo the failed release's `worker_concurrency`. Old and new nodes read the same size file."""
        from clusterkit.ops.operations.scaling import scale  # noqa: PLC0415 - imports Celery, which is slow

        if not (self._before and self.record.current):
            return
        new = {node.name: node.concurrency for node in self.cluster.worker_nodes}
        for node in self._before.worker_nodes:
            if node.hosts and node.pool in RESIZED_POOLS and new.get(node.name) != node.concurrency:
                try:
                    scale.write_sizes(self._before, node.name)
                except DeployError as error:
                    self.progress.notify(
                        f"worker node {node.name} keeps the new release's concurrency until the next"
                        f" deployment: {error}"
                    )

    def _leave_unfinished(self, done: Sequence[Sequence[str]], *, is_new: bool) -> None:
        """Record that the rollout has failed, and that the batches ``done`` keep its release."""
        self._switched = list(dict.fromkeys(host for batch in done for host in batch))
        add_to_audit(self._switched, self.ready.built.id)
        if is_new:
            self.record.fail()

    def _abandon(self, known: Tasks, *, is_new: bool) -> None:
        """Record that the rollout has failed and no host kept its release. Restore the ``known`` tasks."""
        if is_new:
            self.record.abandon()
        self._restore_tasks(known)

    @property
    def _repair(self) -> str:
        command = self.cluster.command("failed retry", "--release", self.ready.built.id)
        return f"run {command} to run the tasks that failed again"

    def _current_variables(self) -> dict[str, Any]:
        """Return the playbook variables that switch services back to the last complete release."""
        ready, current = self.ready, self.record.current
        before = replace(ready.built, id=current.id) if current else ready.built
        cluster = self._before or self.cluster  # with that release's settings
        return extra_vars.for_release(cluster, ready.keys, ready.environment, before, ready.hosts)

    def _withdraw_tasks(self, known: Tasks) -> None:
        """Stop clients from sending those of the ``known`` tasks that the new release no longer defines.

        If the new release only removes tasks, also switch Celery beat to the new release before the workers.
        This is safe because the old workers know every task that the new schedule can send. A cold start has
        no old beat, and its start-up check would fail on the worker nodes that have not started yet.
        """
        if self.old_tasks.keys() - self.tasks.keys():
            staying = {name: queue for name, queue in known.items() if name in self.tasks}
            self.ready.keys.write_cluster_files(self.cluster, staying)
        if self.tasks.keys() < self.old_tasks.keys() and not self.is_cold:
            self.run("rollout", {"scheduler": list(self.cluster.group("schedulers"))})

    def _restore_tasks(self, known: Tasks) -> None:
        """Undo `_withdraw_tasks`, because the rollout has failed and no worker host runs its release."""
        cluster, ready = self.cluster, self.ready
        if self.old_tasks.keys() - self.tasks.keys():
            ready.keys.write_cluster_files(cluster, known)
        if self.tasks.keys() < self.old_tasks.keys() and self.record.current and not self.is_cold:
            self.run("rollout", {"scheduler": list(cluster.group("schedulers"))}, **self._current_variables())

    def _failed(
        self,
        batches_done: Sequence[Sequence[str]],
        hosts: Sequence[str],
        error: PlaybookError,
        node_checks: Checks,
        *,
        is_new: bool,
    ) -> ReleaseError:
        """Return the error for a rollout that failed on ``hosts``, with the way back."""
        done = ", ".join(host for batch in batches_done for host in batch)
        again, rollback = (self.cluster.command(f"cluster {verb}") for verb in (self.how, "rollback"))
        unfinished = self.record.unfinished
        if not is_new:  # the caller may be `undrain`, whose work `up` does not repeat
            again = "the command"
        if not done:
            what = (
                f"the canary {hosts[0]}, which keeps its previous worker nodes;"
                " no other worker host was changed"
            )
            is_apps_fault = not (node_checks.timed_out or error.lost)
            next_step = f"{'fix the app or its settings and ' if is_apps_fault else ''}run {again} again"
            if unfinished:
                next_step += f"; run {rollback} to roll back the hosts that run {unfinished.id}"
        else:
            what = f"{', '.join(hosts)}, where the previous worker nodes keep running; {done} switched"
            back = f"run {rollback}" if unfinished else "undo the change to the inventory and deploy again"
            next_step = f"{back} to roll back {done}, or run {again} to retry the other hosts"
        if "connection limit" in str(error):  # RabbitMQ's words; `check_room` cannot read all limits
            next_step = f"raise the broker's limit on connections, or close other clients; then {next_step}"
        elif node_checks.timed_out:
            next_step = (
                "the host or the broker may only be slow: check their load and the node's log"
                f" above, and raise `canary.start_timeout` (now {node_checks.deadline:.0f} s) if needed;"
                f" then {next_step}"
            )
        elif node_checks.watch:  # a task may have killed the node
            next_step += f"; {self._repair}"
        return ReleaseError(f"release {self.ready.built.id} failed on {what}:\n{error}", next_step=next_step)


@contextlib.contextmanager
def handover(cluster: Cluster, node_checks: Checks) -> Iterator[list[str]]:
    """Yield the command with which Ansible waits for new workers. Import Celery in the background."""

    def connect() -> Celery:
        imported.result()
        return session.operator_app(cluster)

    with ThreadPoolExecutor(1) as pool, handover_server.serving(connect, node_checks) as command:
        imported = pool.submit(importlib.import_module, "clusterkit.ops.health.status")  # see `checks`
        yield command


def _health_check(cluster: Cluster, progress: Progress) -> None:
    """Send a test task (probe) to each worker node through each of the node's empty queues.

    Other queues are skipped, because a probe could wait behind their backlog for hours.

    Raises:
        ClusterUnhealthyError: a worker node did not respond, or no scheduler is active.
    """
    broker = session.monitor(cluster)
    busy = {queue.name for queue in broker.queues().values() if queue.ready or queue.unacknowledged}
    status, logs, back = (cluster.command(f"cluster {verb}") for verb in ("status", "logs", "rollback"))
    advice = f"all hosts run the new release; check {status} and {logs}, or run {back}"
    checks.verify(cluster, progress, lambda _: advice, but=busy)
    checks.verify_scheduler(cluster, progress, advice)


def node_status(cluster: Cluster, app: AppEnvironment) -> tuple[tuple[NodeStatus, ...], tuple[str, ...]]:
    """Return the worker nodes, and warnings about their start-up errors, without the secrets of ``app``."""
    from clusterkit.ops.health import problems, status  # noqa: PLC0415 - see `checks`

    secrets = playbook.app_secrets(cluster, {"cluster_app_environments": app.to_ansible()})
    nodes = tuple(
        replace(node, start_errors={name: masked(text, secrets) for name, text in node.start_errors.items()})
        for node in status.nodes(cluster, session.operator_app(cluster))
    )
    return nodes, tuple(map(str, problems.of_start_errors(cluster, nodes)))


def _check_consumer_timeout(deployed: Cluster, wanted: Cluster) -> None:
    for queue in wanted.queues:
        has, needs = (topology.consumer_timeout_ms(model, queue) // 1000 for model in (deployed, wanted))
        if needs > has:
            raise ReleaseError(
                f"nothing was changed: with the release's time limit and prefetch, queue {queue} needs a"
                f" consumer timeout of {needs} s, but it has {has} s",
                next_step=f"deploy this version with {wanted.command('cluster up')}, which raises it",
            )


def _check_queues(cluster: Cluster) -> None:
    broker = session.administrator(cluster)
    bindings = broker.items(broker.scoped("bindings"), "source", "destination")
    bound = {binding["destination"] for binding in bindings if binding["source"] == topology.EXCHANGE}
    if missing := sorted(cluster.queues.keys() - bound):
        raise ReleaseError(
            f"these queues are in the inventory but not on the broker: {', '.join(missing)}",
            next_step=f"run {cluster.command('cluster up')} to declare them",
        )


def known(cluster: Cluster) -> tuple[KnownRelease, ...]:
    """Return the releases, even failed ones, newest first, with the hosts that have each one installed."""
    record = releases.Record.load(cluster)
    installed = _processes(session.query(cluster, "releases", {}).of(playbook.Task.LIST_RELEASES))
    current = record.current.id if record.current else ""
    newest = {(entry.id, entry.complete): entry for entry in (*record.withdrawn, *record.entries)}
    return tuple(
        KnownRelease(
            entry,
            tuple(host for host, processes in installed.get(entry.id, {}).items() if processes),
            tuple(installed.get(entry.id, {})),
            entry.id == current and entry.complete,
        )
        for entry in sorted(newest.values(), key=lambda entry: entry.when, reverse=True)
    )


def _processes(results: dict[str, dict[str, Any]]) -> dict[str, dict[str, int]]:
    found: dict[str, dict[str, int]] = {}
    for host, result in sorted(results.items()):
        for line in result.get("stdout_lines", ()):
            name, _, processes = line.split()
            found.setdefault(name, {})[host] = int(processes)
    return found


def show(rolled: RolloutResult, console: Console) -> None:
    """Print the result of a rollout, and the old worker nodes that are still finishing tasks."""
    order = ", then ".join(" and ".join(hosts) for hosts in rolled.batches)
    console.print(
        f"[green]released[/]  {rolled.release} in {rolled.seconds:.0f} s: {order}"
        + (f" (before: {rolled.before})" if rolled.before else ""),
        highlight=False,
        soft_wrap=True,
    )
    for node in rolled.nodes:
        if node.retiring:
            console.print(
                f"          {node.celery_name} is finishing {counted(node.running, 'task')}"
                " on the previous release",
                highlight=False,
            )
    show_warnings(rolled.failures, rolled.missing_evidence, console)


def show_warnings(failures: Sequence[str], missing_evidence: str, console: Console) -> None:
    """Print the last lines of a deployment. `RolloutResult` describes the arguments."""
    unproven = [f"released with not enough evidence: {missing_evidence}"] if missing_evidence else []
    for warning in (*failures, *unproven):
        console.print(f"[yellow]warning[/]   {escape(warning)}", highlight=False, emoji=False, soft_wrap=True)
