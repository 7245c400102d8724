"""Release and roll back: the pipeline of `up`, narrowed to the app and to the queues that it needs."""

import shlex
from typing import ClassVar, Final
lazy from collections.abc import Callable

lazy from rich.console import Console

from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.health import checks
from clusterkit.ops.inventory.hooks import Hooks
from clusterkit.ops.inventory.model.app import checked_source
from clusterkit.ops.operations.deploy import extra_vars, membership, prepare, task_queues
from clusterkit.ops.operations.deploy.up import Deployment, Options
from clusterkit.ops.operations.release import summary
from clusterkit.ops.operations.release.order import Order, hosts_of, order_of
from clusterkit.ops.operations.release.rollout import APP_ROLES
from clusterkit.ops.remote import playbook, session
from clusterkit.ops.state.credentials import secrets
from clusterkit.ops.state.lock import add_to_audit
from clusterkit.ops.state.records import configurations, releases
from clusterkit.ops.state.records.release_entry import OLDEST_RUNTIME, ReleaseEntry
from clusterkit.ops.state.records.targets import Target
from clusterkit.runtime.errors import BadInputError, ClusterkitError
from clusterkit.runtime.remedies import Run
lazy from clusterkit.ops.health.probes import Probes
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.operations.release.summary import RolloutResult
lazy from clusterkit.ops.remote.playbook import Plays

_DEFAULTS: Final = Options()


def release(cluster: Cluster, console: Console, options: Options = _DEFAULTS) -> RolloutResult:
    """Build the app and roll it out, with the inventory's configuration.

    Raises:
        ReleaseError: the release cannot be built or imported, or can break waiting calls; or a
            new worker or a hook failed. Hosts that have not switched keep running the old release. If the
            release ran a task worse than the old one, the other hosts have returned to the old release too.
        ClusterUnhealthyError: all hosts switched, but a worker node failed the health check.
        PreflightError, DeployError, BadInputError: see `up.up`.
    """
    require_app(cluster)
    if options.source:
        cluster = cluster.model_copy(update={"app_source": source_option(options.source)})
    return AppDeployment(cluster, console, options, "release").roll()


def rollback(
    cluster: Cluster, console: Console, options: Options, confirm: Callable[[str], None]
) -> RolloutResult:
    """Roll back to the release that `targets.choose` picks, without building it again.

    If that release had secrets that are gone, first call ``confirm`` with a warning. It raises to refuse.

    Raises:
        BadInputError: the release is unknown or too old.
        ReleaseError, ClusterUnhealthyError: as for `release`, except that a change to a task is refused
            only if a call that it breaks was seen.
    """
    require_app(cluster)
    record = releases.Record.load(cluster)
    entry = _destination(record, options.target(cluster, record, "rollback"), options)
    if entry and entry.is_too_old:
        raise BadInputError(
            f"release {entry.id} was built by a clusterkit older than {OLDEST_RUNTIME}",
            next_step=f"build that version of the app again with {cluster.command('release')}",
        )
    deployment = AppDeployment(cluster, console, options, "rollback")
    present = configurations.Configuration.of(cluster, deployment.environment.files, {})
    recorded = configurations.load(cluster).get(entry.name) if entry else None
    if entry and recorded and (lost := present.lost_secrets(recorded)):
        what = f"secret {lost[0]}, which is" if len(lost) == 1 else f"secrets {', '.join(lost)}, which are"
        confirm(
            f"release {record.name_of(entry)} had the {what} gone. A rollback does not restore secrets:"
            " if the release needs one, add it to the inventory first"
        )
    return deployment.roll()


def _destination(record: releases.Record, target: Target, options: Options) -> ReleaseEntry | None:
    """Return the history's entry to which the rollback ``target`` returns."""
    return record.find(target.configuration or options.release or target.build)


def roll(cluster: Cluster, console: Console, build: str) -> RolloutResult:
    """Switch to the stored ``build`` with the deployed configuration, without hooks and comparison."""
    unjudged = cluster.canary.model_copy(update={"compare": False})
    without = cluster.model_copy(update={"hooks": Hooks(), "canary": unjudged})
    running = releases.Record.load(cluster).target
    target = Target("release", build, cluster.app_source, running.name if running else "")
    return AppDeployment(without, console, Options(allow_stopped=True), "release").roll(target)


def source_option(source: str) -> str:
    """Return the value of the option `--app-source`. Raise `BadInputError` if it is invalid."""
    try:
        return checked_source(source)
    except ValueError as error:
        raise BadInputError(
            f"--app-source: {error}",
            next_step="correct --app-source, or omit it to build the inventory's app_source",
        ) from None


def require_app(cluster: Cluster) -> None:
    """Raise `BadInputError` if no host of ``cluster`` runs the app."""
    if cluster.servers_only:
        raise BadInputError(
            f"cluster {cluster.name!r} has no releases of the app, because all of its nodes are external",
            next_step="deploy the app's image with the tool that runs it: docs/howto/external-workers.md",
        )


class AppDeployment(Deployment):
    """A deployment that visits every host of the app, and leaves the servers but for `task_queues`."""

    has_servers: ClassVar[bool] = False

    # Set by `check_servers`:
    _additions: task_queues.Additions

    def roll(self, target: Target | None = None) -> RolloutResult:
        """Run the pipeline. ``target`` replaces the one that the history gives."""
        done, before = self.run(target), self.replaced
        if self.cluster.external:
            names = ", ".join(self.cluster.external)
            self.progress.notify(f"external nodes keep their version of the app: {names}")
        shown = (self.record.name_of(entry) if entry else "" for entry in (self.record.current, before))
        return summary.RolloutResult(
            done.release,
            before.id if before else "",
            self._order(),
            done.seconds,
            done.nodes,
            done.verdict,
            done.missing_evidence,
            done.failures,
            done.unseen_tasks,
            done.idle,
            tuple(shown),
        )

    def _announce(self) -> None:
        if self.target.how != "rollback":
            return
        record, target = self.record, self.target
        entry = _destination(record, target, self.options)
        running = [self.recorded.get(other.name) for other in (record.current, record.unfinished) if other]
        restores, leaves = summary.of_rollback(
            record.name_of(entry) if entry else target.build,
            self.recorded.get(entry.name) if entry else None,
            [self.configuration(secrets.of(self.cluster)), *filter(None, running)],
            code_only=not target.configuration,
        )
        self.progress.notify(
            f"the rollback restores {restores}",
            *([f"the rollback keeps the current values of {leaves}"] if leaves else []),
            "the rollback does not undo the app's database migrations",
        )

    def _prepare(self) -> prepare.Prepared:
        cluster = self.cluster
        self._order()  # refuses a wrong --canary before the build
        groups = (cluster.group(group) for group in extra_vars.APP_GROUPS)
        hosts = sorted({host for hosts in groups for host in hosts}.difference(cluster.skipped))
        playbook.preload(cluster, "install")
        build = self.target.build
        early = prepare.EarlyBuild(cluster, build, upgrade=self.options.upgrade)
        return prepare.prepare(
            cluster, self.environment, self.progress, build, check=hosts, known={}, early=early
        )

    def _plays(self) -> Plays:
        plays = {role: list(self.ready.variables["cluster_roles"][role]) for role in APP_ROLES}
        lacking = [name for name, facts in self.ready.hosts.items() if not all(facts.programs.values())]
        return plays | {"packages": lacking}

    def _order(self, *, is_new: bool = True) -> Order:  # noqa: ARG002 - every host is visited
        cluster = self.cluster
        return order_of(cluster, cluster.group("workers"), self.options.canary, self.options.serial)

    def check_servers(self) -> None:
        """Check the servers, and find what the broker lacks. The way back only gets a warning.

        Raises:
            PreflightError, ClusterUnreachableError: see `checks.require` and `Rollout.check_room`.
            ReleaseError: the consumer timeout is too short, and only `up` can raise it.
        """
        cluster, step = self.cluster, self.rollout
        self._additions = task_queues.Additions.of(cluster)
        try:
            step.check_room(self._order())
            checks.require(cluster, own=False, probe=not step.is_back)
            self.progress.notify(*map(str, checks.require(cluster, own=True).flaws))
            if cluster.own_broker and not self._additions.is_timeout_per_queue:
                self._require_node_timeout()
        except ClusterkitError as error:
            if not step.is_back:
                raise
            self.progress.notify(f"going back, although {error}")

    def _require_node_timeout(self) -> None:
        cluster, step = self.cluster, self.rollout
        running = step.previous.applied_to(step.unadopted or cluster) if step.previous else None
        up = cluster.command("up", *(["--unpin"] if self.record.pinned(cluster) else []))
        first = "point the inventory's `app_source` at this version, then " if self.options.source else ""
        if needed := task_queues.lacking_node_timeout(running, cluster):
            raise ReleaseError(
                f"the release's time limit and prefetch need a consumer timeout of {needed} s, which only"
                " `up` can set before RabbitMQ 3.12",
                next_step=Run(tuple(shlex.split(up))).worded(f"{first}run"),
            )

    def converge(self) -> None:
        """Add what the release needs to the broker, and stop the hosts that have left the inventory."""
        self._additions.apply(self.cluster, self.ready.keys, self.progress)
        membership.stop_leaving(self.cluster, self.progress)

    def roll_out(self) -> None:
        """Switch the hosts to the release, and name all worker hosts in the audit log."""
        super().roll_out()
        add_to_audit(hosts_of(self._order()))

    def _probing(self) -> tuple[Callable[[Probes], str], set[str]]:
        """Skip the queues that are not empty, because a probe could wait behind their backlog for hours."""
        cluster, record = self.cluster, self.record
        queues = session.monitor(cluster).queues().values()
        advice = (
            f"all hosts run the new release; check {cluster.command('status')} and {cluster.command('logs')}"
        )
        for entry in record.lineage[-2:-1]:
            advice += f", or run {cluster.command(*record.way_to(entry))}"
        return lambda _: advice, {queue.name for queue in queues if queue.ready or queue.unacknowledged}
