"""Deploy or update a cluster: converge the servers, roll the app out, then run a health check.

`release` and `rollback` run the same phases with a narrower scope (`release.commands`).
"""

import contextlib
from dataclasses import replace
from functools import partial
from typing import ClassVar, Final
lazy from collections.abc import Callable, Iterator

from rich.markup import escape
lazy from rich.console import Console

from clusterkit.ops.build import bundle
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.config import addresses, routes, sizes
from clusterkit.ops.config.host_requirements import refuse_mixed_stores
from clusterkit.ops.health import checks, problems, store_size
from clusterkit.ops.health.crashes import CrashWatch
from clusterkit.ops.health.models import Hosts
from clusterkit.ops.health.preflight.report import Report
from clusterkit.ops.operations.deploy import baseline, existing_servers, liveness, membership, prepare
from clusterkit.ops.operations.deploy.baseline import Baseline
from clusterkit.ops.operations.deploy.options import Deployed, Options
from clusterkit.ops.operations.release import activation, rollout
from clusterkit.ops.operations.release.order import Order, order_of
from clusterkit.ops.operations.release.rollout import APP_ROLES, Rollout
from clusterkit.ops.remote import playbook, session
from clusterkit.ops.state.clone import Clone
from clusterkit.ops.state.credentials import app_environment, secrets, variable_changes
from clusterkit.ops.state.lock import cluster_lock
from clusterkit.ops.state.records import (
    configurations,
    deployed,
    drain_marks,
    releases,
    scale_marks,
    servers,
    targets,
)
from clusterkit.ops.state.records.configurations import Configuration
from clusterkit.ops.state.sharing import shared
from clusterkit.runtime.errors import ClusterkitError
lazy from clusterkit.ops.health.probes import Probes
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.operations.deploy.prepare import Prepared
lazy from clusterkit.ops.remote.playbook import Plays
lazy from clusterkit.ops.state.credentials.secrets import Secrets
lazy from clusterkit.ops.state.records.release_entry import ReleaseEntry

__all__ = ["Deployed", "Deployment", "Options", "redeploy", "up"]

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
    return Deployment(cluster, console, options).run()


def redeploy(cluster: Cluster, console: Console, *, code_only: bool = False) -> Deployed:
    """Deploy the cluster's target and its queues again, even if the app or its configuration was edited.

    ``code_only`` takes the configuration from the inventory, unless a rollback has pinned it. The servers are
    not checked, because a flaw in them must not keep a host drained. Raises as `up` does.
    """
    return Deployment(cluster, console, Options(code_only=code_only), "redeploy").run()


class Deployment:
    """The phases of a deployment, in the order in which `run` calls them, and the state that they share."""

    #: Whether the scope includes the broker, the result store and the other servers.
    has_servers: ClassVar[bool] = True

    # Set by `locked`:
    progress: Progress
    record: releases.Record
    recorded: dict[str, Configuration]
    target: targets.Target
    replaced: ReleaseEntry | None
    _again: tuple[str, ...]
    _clone: Clone
    # Set by `build`:
    ready: Prepared
    _is_restored: bool
    # Set by `install`:
    rollout: Rollout

    def __init__(
        self, cluster: Cluster, console: Console, options: Options = _DEFAULTS, verb: targets.Verb = "up"
    ) -> None:
        """Read the app's secrets and the servers' addresses, which may prompt for a passphrase."""
        prepare.refuse_high_ports(cluster)
        if options.bundle:
            bundle.read(options.bundle)
            cluster = cluster.model_copy(update={"rabbitmq_packages": ""})  # the bundle provides RabbitMQ too
        self._console, self.options, self._verb, self._servers = console, options, verb, Report()
        self._applied: baseline.Digests = {}
        """The roles that `install` has already applied."""
        self._known, self._queried = Baseline(), Hosts(())
        self.environment = app_environment.load(cluster)
        self.cluster = addresses.resolved(cluster)
        if self.has_servers:
            self.cluster = existing_servers.resolved(self.cluster, force=options.force)

    def run(self, target: targets.Target | None = None) -> Deployed:
        """Run all phases. ``target`` replaces the one that the history gives."""
        self.check_existing_servers()
        with self.locked():
            self.build(target)
            self.check_source()
            self.install()
            self.check_servers()
            with self.hooks():
                self.converge()
                self.check_own_servers()
                self.roll_out()
                probes = self.verify()
            return self.finish(probes)

    def check_existing_servers(self) -> None:
        """Raise `PreflightError` if a server that `up` does not install is unsafe. Change nothing."""
        if self._verb == "up":
            self.cluster = existing_servers.checked(self.cluster)

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Hold the cluster lock, choose the target and show progress. Refuse an outdated clone."""
        cluster, options = self.cluster, self.options
        with cluster_lock(cluster):
            record = self.record = releases.Record.load(cluster)
            self.recorded, self.replaced = configurations.load(cluster), record.current
            self.target = options.target(cluster, record, self._verb)
            self._again = options.again(record, self._verb, self.target)
            with (
                self._showing_progress() as self.progress,
                membership.offering_to_skip(cluster, *self._again),
                playbook.preloading(),
                liveness.announced(cluster),
            ):
                self._clone = Clone(cluster, force=options.force)
                self._clone.check_inventory()
                self.cluster = membership.skip(
                    cluster, self.progress, unreachable=options.skip_unreachable, servers=self.has_servers
                )
                drain_marks.forget_gone(self.cluster)
                yield

    @contextlib.contextmanager
    def _showing_progress(self) -> Iterator[Progress]:
        cluster, path = self.cluster, self.cluster.state_dir / "ansible" / "deployment.log"
        playbooks = ("up",) if self.has_servers else ("install", "rollout")
        plays = (play for name in playbooks for play in playbook.phases(cluster, name))
        phases = [prepare.PREFLIGHT, prepare.BUILD, *plays, checks.PROBE]
        title = f"cluster {cluster.name}: {'up' if self.has_servers else self._verb}"
        path.parent.mkdir(mode=0o700, exist_ok=True)
        path.touch(0o600)
        detail: Final = "verbose" if self.options.verbose else "brief"
        with (
            path.open("wb", buffering=0) as log,
            Progress(title, phases, self._console, detail=detail, log=log) as progress,
        ):
            yield progress

    def build(self, target: targets.Target | None = None, configuration: Configuration | None = None) -> None:
        """Take the target's configuration, run the preflight checks, and meanwhile build or find the app.

        ``target`` replaces the one that the history gives, and ``configuration`` the one that it names.
        """
        self.target = target or self.target
        self._announce()
        configuration = configuration or self.recorded.get(self.target.configuration)
        self._is_restored = configuration is not None
        if configuration:
            self.cluster, self.environment = configuration.restored(self.cluster, self.environment)
        self.ready = self._prepare()

    def configuration(self, keys: Secrets) -> Configuration:
        """Return the configuration that `cluster` has now. ``keys`` are the cluster's passwords."""
        cluster, environment = self.cluster, self.environment
        return Configuration.of(cluster, environment.files, variable_changes.of_secrets(environment, keys))

    def _announce(self) -> None:
        """Warn if the deployment does not follow the inventory."""
        target = self.target
        if (pinned := self.record.pinned(self.cluster)) and pinned.id == target.build:
            warning = f"[yellow]warning[/] {escape(pinned.why_pinned(self.cluster))}"
            self._console.print(warning, highlight=False, soft_wrap=True)
        if recorded := self.recorded.get(target.configuration):
            held = Configuration.of(self.cluster, self.environment.files, {}).differences(recorded)
            if held:
                self.progress.notify(f"these edits wait for the next release: {', '.join(held)}")

    def _prepare(self) -> Prepared:
        """Check only the hosts that have changed."""
        cluster, release_id = self.cluster, self.target.build
        with prepare.EarlyBuild(cluster, release_id, upgrade=self.options.upgrade) as early:
            if is_edited := early.has_new_source():
                playbook.preload(cluster, "preflight")
            self._find_changes()
            if self._is_new or is_edited:
                playbook.preload(cluster, "first_install" if self._is_new else "install")
            facts = self._known.facts
            unknown = [host for host in cluster.hosts if host not in (*facts, *cluster.skipped)]
            ready = prepare.prepare(
                cluster, self.environment, self.progress, release_id, check=unknown, known=facts, early=early
            )
        refuse_mixed_stores(ready.hosts)
        if resized := store_size.check(cluster, sizes.memory_of(ready.hosts)):
            self.progress.notify(*resized)
            for applied in self._known.applied.values():  # the size may have been changed by hand
                applied.pop("valkey", None)
        if self.options.bundle:
            ready.variables["cluster_bundle"] = str(self.options.bundle.resolve())
        return ready

    def _find_changes(self) -> None:
        cluster, record = self.cluster, self.record
        if self.options.full or self.options.bundle or record.unfinished or not record.current:
            known, self._queried = Baseline(), Hosts(())
        else:
            known, self._queried = baseline.confirmed(cluster, self.progress)
        # These hosts lose services during this run, whatever their roles' data says.
        losing = {*deployed.load(cluster).skipped, *membership.leaving(cluster)}
        self._known = replace(known.of(cluster.hosts.keys() - losing), common=baseline.common_digest(cluster))

    def check_source(self) -> None:
        """Raise `PreflightError` if the clone lacks deployed changes. Warn of code that was rolled back."""
        if self.target.build:
            return
        build = self.ready.built.id
        if not self.options.source:
            self._clone.check_app(build)
        if build in targets.rolled_back(self.record.entries):
            self.progress.notify(f"this deploys release {build} again, although it was rolled back")

    def install(self) -> None:
        """Install and import the release, and check that it can replace the running one.

        No service changes, except that a new cluster's servers start meanwhile.
        """
        ready, record, target, options = self.ready, self.record, self.target, self.options
        if not (target.kept or target.how == "rollback" or options.allow_stopped):
            record.refuse_stopped(self.cluster, ready.built.id)
        old_tasks = target.kept.tasks if target.kept else record.tasks()
        if not (old_tasks or self.has_servers):
            old_tasks = releases.tasks_of_clients(self.cluster)
        previous = self.recorded.get(record.target.name) if record.target else None
        step = self.rollout = Rollout(
            self.cluster,
            ready,
            record,
            self.progress,
            target.how,
            self._plays(),
            old_tasks,
            self._again,
            previous,
        )
        is_cold = self.has_servers and not any(host.running for host in ready.hosts.values())
        with self._installed(with_servers=is_cold and self._is_new):
            self._follow_app()
            ready.variables["cluster_cold_start"] = is_cold
            step.check(allow_missing=options.allow_missing, allow_stopped=options.allow_stopped)
        if self.has_servers and step.plays:
            if step.plays.get("worker") and record.current and not (target.kept or is_cold or step.is_back):
                step.check_room(order_of(self.cluster, step.plays["worker"]))
            baseline.forget(self.cluster)

    def _plays(self) -> Plays:
        """Return the hosts on which each role must run, after the preflight checks of those that had none."""
        cluster, ready, known = self.cluster, self.ready, self._known
        roles = ready.variables["cluster_roles"]
        wanted = baseline.digests(ready.variables, ready.keys.secrets)
        plays = known.outdated(wanted)
        if not plays:
            ready.keys.write_operator_file(cluster)
            if blockers := checks.status_of(cluster, lambda: self._queried).blockers:
                self.progress.done(f"checking everything, because of a problem: {blockers[0]}")
                plays = Baseline().outdated(wanted)
        for host in set(plays.get("packages", ())) - known.facts.keys():
            # The preflight has just looked for the same packages, except for a local cluster's servers.
            wanted = roles["packages"][host]["packages"]
            programs = {**ready.hosts[host].programs, **servers.programs(cluster)}
            if all(programs.get(package["names"][0]) for package in wanted):
                plays["packages"].remove(host)
        # A change to the firewall alone needs no free port, package or disk space.
        changing = {host for role, hosts in plays.items() if role != "host" for host in hosts}
        prepare.check_hosts(cluster, self.progress, only=sorted(changing & known.facts.keys()))
        return plays

    def _follow_app(self) -> None:
        """Take the settings and queues that the inventory omits from the app. `redeploy` keeps the queues.

        Raises:
            ReleaseError: the app's queues cannot be deployed; no service was changed.
        """
        step, ready, cluster = self.rollout, self.ready, self.cluster
        if not step.manifest:
            return
        if not (self._verb == "redeploy" and self.target.build):
            cluster = routes.derived(cluster, step.manifest, self.progress.notify)
        if step.adopt(cluster):
            outdated = self._known.outdated(baseline.digests(ready.variables, ready.keys.secrets))
            for role, hosts in outdated.items() if self.has_servers else ():
                step.plays[role] = list(dict.fromkeys([*step.plays.get(role, ()), *hosts]))
            step.install()  # the hosts import the app with the cluster's queues
        self.cluster = step.cluster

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

    def check_servers(self) -> None:
        """Declare the users and queues on servers that clusterkit does not install, and probe the servers."""
        existing_servers.converge(self.cluster, self.progress)
        if self._verb == "up":
            self._servers = checks.require(self.cluster, own=False, probe=bool(self.rollout.plays))

    @contextlib.contextmanager
    def hooks(self) -> Iterator[None]:
        """Run a new release's hooks around the block, and add to any error how far the release got."""
        hooks = prepare.hooks(self.cluster, self.ready, self.record, self.rollout.how, self.progress)
        with self.rollout.accounting(), contextlib.nullcontext() if self.target.kept else hooks.around():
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
        """Raise `PreflightError` if a server that `up` has started is unsafe. Warn of lesser flaws."""
        if self._verb == "up":
            self.progress.notify(*map(str, checks.require(self.cluster, own=True).flaws))
            if self.rollout.plays.get("valkey"):
                store_size.require_fit(self.cluster)

    def roll_out(self) -> None:
        """Switch the workers, schedulers and Flower to the release, and record its configuration."""
        cluster, step, record = self.cluster, self.rollout, self.record
        configuration = self.configuration(self.ready.keys.secrets)
        preferred = self.target.configuration or (record.target.name if record.target else "")
        number = configurations.number(record, self.recorded, self.ready.built.id, configuration, preferred)
        entry = step.new_entry(configuration=number)
        if entry.name not in self.recorded:  # a known one is updated only once it has proved to work
            configurations.save(cluster, record, entry.name, configuration)
        new = targets.recorded(record.entries, self.target, entry, is_restored=self._is_restored)
        if self.has_servers:
            step.plays["footprint"] = sorted({host for hosts in step.plays.values() for host in hosts})
        activation.activate(step, self._order(is_new=new is not None), new)
        configurations.save(cluster, record, entry.name, configuration)
        self._clone.record()
        _tidy_up(cluster, has_servers=self.has_servers)

    def _order(self, *, is_new: bool = True) -> Order:
        """Return the batches of the hosts that need the app. Without old nodes, all start at once."""
        step, hosts = self.rollout, self.rollout.plays.get("worker", [])
        if step.is_cold or not step.record.current:
            return (tuple(hosts),) if hosts else ()
        if is_new:  # a new host has no old nodes to compare the release with, or to go back to
            hosts = sorted(hosts, key=lambda host: not step.ready.hosts[host].running)
        return order_of(step.cluster, hosts)

    def verify(self) -> Probes:
        """Probe the worker nodes, failing at once if one exits, and the scheduler. This ends a rollback."""
        cluster, step = self.cluster, self.rollout
        watch = CrashWatch(cluster, step.outcome, playbook.app_secrets(cluster, self.ready.variables))
        advice, busy = self._probing()
        probes = checks.verify(cluster, self.progress, advice, but=busy, watch=watch)
        logs = cluster.command("logs", "--service", "scheduler")
        checks.verify_scheduler(cluster, self.progress, f"the app may block during its start; check {logs}")
        self.record.reach_target()
        return probes

    def _probing(self) -> tuple[Callable[[Probes], str], set[str]]:
        """Return the advice for nodes that do not answer, and the queues to skip."""
        advice = problems.start_advice if self.rollout.is_cold else problems.probe_advice
        return partial(advice, self.cluster), set()

    def finish(self, probes: Probes) -> Deployed:
        """Save the state that the next deployment compares against, and return the result."""
        ready, step = self.ready, self.rollout
        if self.has_servers and any(step.plays.values()):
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
            step.idle,
        )


def _tidy_up(cluster: Cluster, *, has_servers: bool) -> None:
    if has_servers:  # otherwise the servers still have the users that have left the inventory
        secrets.forget(cluster)
    scale_marks.forget_replaced(cluster)
    session.merge_page_actions(cluster)  # trims the store's list, even if nobody reads the audit log
