"""Roll a release out without downtime: a canary first, then in batches. Used by up, release and rollback.

Every host installs and imports the release before any host switches to it. New worker nodes start next to the
old nodes (but see `stop_first`), so capacity never drops, and `canary` compares the two before the
old nodes stop. Clients may send a newly added task only after all workers have that task. Clients stop
sending a removed task before any worker loses that task.
"""

import contextlib
import functools
import importlib
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final  # noqa: TID251
lazy from collections.abc import Iterator, Sequence

lazy from celery import Celery

from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.config import advisories, app_report, app_settings
from clusterkit.ops.health import checks
from clusterkit.ops.operations.deploy import extra_vars
from clusterkit.ops.operations.release import compatibility, stop_first
from clusterkit.ops.operations.release.canary import Watch
from clusterkit.ops.operations.release.canary_runs import Releases
from clusterkit.ops.operations.release.compatibility import Interface
from clusterkit.ops.operations.release.order import are_many, hosts_of
from clusterkit.ops.remote import handover_server, playbook, session
from clusterkit.ops.remote.outcomes import Outcome, Task
from clusterkit.ops.state.records import releases
from clusterkit.runtime.errors import ClusterkitError, InterruptedByUserError
from clusterkit.runtime.masking.masker import masked
from clusterkit.runtime.release.checks import review
lazy from clusterkit.ops.health import problems, status
lazy from clusterkit.ops.health.models import NodeStatus
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.queues import dead_letters
lazy from clusterkit.ops.remote.handover_server import Checks
lazy from clusterkit.ops.state.credentials.app_environment import AppEnvironment
lazy from clusterkit.runtime.contract.manifest import Manifest, Signatures

if TYPE_CHECKING:  # a dataclass would resolve these imports if they were lazy
    from clusterkit.ops.common.progress import Progress
    from clusterkit.ops.operations.deploy.prepare import Prepared
    from clusterkit.ops.remote.playbook import Plays
    from clusterkit.ops.state.records.configurations import Configuration
    from clusterkit.ops.state.records.release_entry import How, ReleaseEntry, Verdict
    from clusterkit.ops.state.records.releases import Record
    from clusterkit.runtime.release.checks.report import Report

#: Task name -> its queue, or None for the default queue.
type Tasks = dict[str, str | None]

#: The roles that a rollout applies. The others make up the servers.
APP_ROLES: Final = ("release", "worker", "scheduler", "flower")
OVERRIDE: Final = "if you know that the defect is fixed, pass --allow-stopped"


@dataclass
class Rollout:
    """The steps that put a release on the hosts: `install`, `check`, then `activation.activate`.

    The caller holds the cluster lock.

    Attributes:
        how: The command that deploys the release.
        plays: The hosts on which each role must run.
        old_tasks: The tasks of the release that is being replaced.
        again: The arguments of `clusterkit` that repeat the command.
        previous: The configuration of the cluster's target, to which a withdrawn release returns.
        outcome: The results of the playbooks that have run so far.
        verdict, missing_evidence, unseen_tasks, idle: As in `RolloutResult`, after `activate`.
        failures: As in `RolloutResult`, after `accounting`.
        switched: The worker hosts that have the release.
        unadopted: The cluster before `adopt` changed it, if it did.
        stops: The stopped releases whose defect this release may still have, after `check`.
    """

    cluster: Cluster
    ready: Prepared
    record: Record
    progress: Progress
    how: How
    plays: Plays
    old_tasks: Tasks
    again: Sequence[str] = ("up",)
    previous: Configuration | None = None
    outcome: Outcome = field(default_factory=Outcome)
    verdict: Verdict = ""
    missing_evidence: str = ""
    failures: tuple[str, ...] = ()
    unseen_tasks: tuple[str, ...] = ()
    idle: bool = False
    switched: Sequence[str] = ()
    unadopted: Cluster | None = None
    stops: Sequence[ReleaseEntry] = ()
    _allow_stopped: bool = False
    _since: str = ""
    _may_break_calls: bool = False
    _report: Report | None = None

    @property
    def manifest(self) -> Manifest | None:
        """The description of the app, or None if nothing about it changed, so that no host imported it."""
        return self.outcome.manifest() if self.outcome.of(Task.INSTALL_RELEASE) else None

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
    def findings(self) -> list[str] | None:
        """The marks of the compatibility report. If no host imported the app, they are unchanged."""
        current = self.record.current
        return self._report.marks() if self._report else current.findings if current else None

    @functools.cached_property
    def replacing(self) -> Cluster:
        """The cluster with each node's `stop_first`. `check` reads it before the history changes."""
        return stop_first.decided(self.cluster, self.record, self.signatures)

    @property
    def _all_stop_first(self) -> bool:
        nodes = [node for node in self.replacing.worker_nodes if not node.external]
        return bool(nodes) and all(node.stop_first for node in nodes)

    @property
    def is_cold(self) -> bool:
        """Whether no service of the cluster was running when the deployment started."""
        return bool(self.ready.variables.get("cluster_cold_start"))

    @property
    def is_back(self) -> bool:
        """Whether this is a rollback, or the return from an unfinished release to the current one."""
        return self.how == "rollback" or self.record.undoes(self.ready.built.id)

    def is_new_code(self, release_id: str) -> bool:
        """Return whether ``release_id`` replaces another release, other than on the way back."""
        current = self.record.current
        return bool(current and release_id != current.id and self.how != "rollback")

    @property
    def why_not_compared(self) -> str:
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
        results = self.outcome.results.pop(Task.INSTALL_PACKAGES, {})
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
        self.unadopted = cluster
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
        if self.is_new_code(self.ready.built.id):
            self.stops = [stop for stop in self.record.stops() if stop.blamed in ("", *self.tasks)]
        if self.stops and self.why_not_compared and not allow_stopped:
            raise ReleaseError(
                f"nothing was changed: {self.stops[0].why_stopped}, and this release cannot show that it is"
                f" fixed, because {self.why_not_compared}",
                next_step=OVERRIDE,
            )
        canary = self.cluster.canary
        needs_evidence = canary.compare and canary.require_evidence and self.is_new_code(self.ready.built.id)
        if self._all_stop_first and needs_evidence:
            raise ReleaseError(
                f"nothing was changed: `canary.require_evidence` is set, but {self.why_not_compared}",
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

    def check_room(self, order: Sequence[Sequence[str]]) -> None:
        """Raise `PreflightError` if the broker has too few free connections for a batch of ``order``."""
        cores = ({host: self.ready.hosts[host].cores for host in batch} for batch in order)
        checks.require_room(self.replacing, cores)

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
                hosts = f"{len(self.switched)} of {len(cluster.group('workers'))} worker hosts"
                names = (
                    f": {', '.join(self.switched)}" if self.switched and not are_many(self.switched) else ""
                )
                lines = str(error), f"release {release_id} is deployed on {hosts}{names}"
                error.args = ("\n".join([*lines, *dead_letters.describe_since(cluster, since)]),)
            raise
        if is_release and not cluster.servers_only:
            self.failures = tuple(dead_letters.describe_since(cluster, since, as_warnings=True))

    def new_entry(self, **fields: Any) -> ReleaseEntry:
        """Return the history's entry, with ``fields``. It starts before the hooks, which can fail tasks."""
        entry = releases.new_entry(self.ready.built.id, self.how, self.cluster.app_source, self.tasks)
        when = self._since or entry.when
        return replace(entry, when=when, signatures=self.signatures, findings=self.findings, **fields)

    def switch(self, plays: Plays, order: Sequence[Sequence[str]], node_checks: Checks, **more: Any) -> None:
        """Run the rollout's ``plays``, with the worker hosts in the batches of ``order``."""
        plays = plays | {"worker": hosts_of(order)}
        with handover(self.cluster, node_checks) as socket:
            sizes = [len(batch) for batch in order] or [1]
            more["cluster_stop_first"] = [f"worker-{name}" for name in stop_first.names(self.replacing)]
            self.run("rollout", plays, **more, cluster_rollout_sizes=sizes, cluster_handover=socket)

    def watch(self, entry: ReleaseEntry | None) -> Watch | None:
        """Return the judge of a release that replaces another, or None.

        The way back is never judged: neither a rollback, nor the current release after an unfinished one.
        """
        current, cluster = self.record.current, self.cluster
        if not (entry and current and self.is_new_code(entry.id)) or self.why_not_compared:
            return None
        tasks = review.required_tasks(self.tasks)
        compared = Releases(
            entry.id, current.id, tasks, self._may_break_calls, self.stops, self._allow_stopped
        )
        nodes = [node for host in self.plays.get("worker", ()) for node in self.replacing.nodes_on(host)]
        return Watch(cluster.canary, compared, self.progress.doing, nodes)

    def target_variables(self) -> dict[str, Any]:
        """Return the playbook variables that switch services back to the cluster's target."""
        ready, target, environment = self.ready, self.record.target, self.ready.environment
        built = replace(ready.built, id=target.id) if target else ready.built
        cluster = self.unadopted or self.cluster  # with that release's settings
        if self.previous:
            cluster, environment = self.previous.restored(cluster, environment)
        return extra_vars.for_release(cluster, ready.keys, environment, built, ready.hosts)

    def withdraw_tasks(self, known: Tasks) -> None:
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


@contextlib.contextmanager
def handover(cluster: Cluster, node_checks: Checks) -> Iterator[str]:
    """Yield the socket at which Ansible waits for new workers. Import Celery in the background."""

    def connect() -> Celery:
        imported.result()
        return session.operator_app(cluster)

    with ThreadPoolExecutor(1) as pool, handover_server.serving(connect, node_checks) as socket:
        imported = pool.submit(importlib.import_module, "clusterkit.ops.health.status")  # see `checks`
        yield socket


def node_status(cluster: Cluster, app: AppEnvironment) -> tuple[tuple[NodeStatus, ...], tuple[str, ...]]:
    """Return the worker nodes, and warnings about their start-up errors, without the secrets of ``app``."""
    secrets = playbook.app_secrets(cluster, {"cluster_app_environments": app.to_ansible()})
    nodes = tuple(
        replace(node, start_errors={name: masked(text, secrets) for name, text in node.start_errors.items()})
        for node in status.nodes(cluster, session.operator_app(cluster))
    )
    return nodes, tuple(map(str, problems.of_start_errors(cluster, nodes)))
