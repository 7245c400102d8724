"""Import all work of another cluster (blue/green), for when an in-place upgrade is impossible.

The old cluster first stops running tasks. Results and revoked task ids are moved next, and messages last.
Every step is safe to repeat, so an interrupted move can simply be run again.
"""

import contextlib
from dataclasses import dataclass, replace
from typing import Any, Final
lazy from collections.abc import Iterator

import redis.exceptions
lazy from rich.console import Console

from clusterkit.extras.imports.importing import MESSAGES, RESULTS, Report, unresponsive_nodes
from clusterkit.ops.common.errors import ClusterUnhealthyError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.config.servers import Servers
from clusterkit.ops.health.queue_problems import INTERNAL_QUEUES, belongs_to_app
from clusterkit.ops.operations import schedule
from clusterkit.ops.operations.deploy import down
from clusterkit.ops.operations.recovery.store_migration import Copier
from clusterkit.ops.queues.shovel import Shovel
from clusterkit.ops.remote import playbook, session
from clusterkit.ops.state.credentials import existing, secrets
from clusterkit.ops.state.lock import audited, cluster_lock
from clusterkit.ops.state.records import releases
from clusterkit.runtime.contract.cluster_file import NODE, ClusterFile
from clusterkit.runtime.contract.failure_record import FAILED, capacity
from clusterkit.runtime.contract.queues import DELAY_PREFIX
from clusterkit.runtime.contract.schedule_keys import LOCK
from clusterkit.runtime.contract.x_death import DEAD_LETTERS, NOTIFICATIONS
from clusterkit.runtime.core.store import paused_queues, revokes
from clusterkit.runtime.core.store.connection import RETRY_TIMEOUT, store_addresses, store_client
from clusterkit.runtime.errors import (
    BadInputError,
    ClusterkitError,
    ClusterUnreachableError,
    InterruptedByUserError,
)
from clusterkit.runtime.release.checks import review
from clusterkit.runtime.util.plurals import counted
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.remote.management import Broker, Queue

GUIDE: Final = "docs/howto/migrate.md#move-to-another-cluster"
_SCHEDULE, _PRODUCERS = "Schedule", "Producers"


@dataclass(frozen=True)
class ClusterImport:
    """An import into ``new``. Call `survey` first; if that found no problem, call `run`, and then `stop`."""

    old: Cluster
    new: Cluster
    schedule_only: bool = False

    def survey(self, *, dry_run: bool = False, allow_missing: bool = False, force: bool = False) -> Report:
        """Count what there is to import, and list the reasons why it cannot start. Read no message.

        With ``dry_run`` or ``force``, connected producers are only a warning.

        Raises:
            BadInputError: both clusters use the same result store.
            ClusterUnreachableError: a broker or result store is not responding.
        """
        old, new, status = self.old, self.new, self.new.command("status")
        if Servers(old, secrets.of(old)).shared_login:  # its producers cannot be disconnected
            old.require_own("brokers", "without an administrator's login, cluster import --from")
        if _stores(old) & _stores(new):
            raise BadInputError(
                f"cannot import cluster {old.name!r} into {new.name!r}: both have the same result store",
                next_step=f"pass two separate, running clusters as --from and --cluster; see {GUIDE}",
            )
        broker, report = session.administrator(old), Report(missing_tasks=_missing_tasks(old, new))
        report.problems += [f"{node} is not responding; run {status}" for node in unresponsive_nodes(new)]
        self._survey_queues(broker.queues(), report)
        report.missing_serializers = set(old.serializers) - {"json", *new.serializers}
        report.require(allow_missing=allow_missing)
        if old.result_backend != new.result_backend and not self.schedule_only:
            (report.warnings if allow_missing else report.problems).append(
                f"it has `result_backend: {new.result_backend}`, so it cannot finish the open chords of"
                f" {old.name}; set `result_backend: {old.result_backend}`, or pass --allow-missing"
            )
        with _both_stores(old, new) as (source, target):
            if not target.exists(LOCK):
                report.problems.append(f"it has no active scheduler; run {status}")
            info = source.info("memory")
            report.require_memory(target, info["used_memory"] - info["used_memory_startup"])
            if not self.schedule_only:
                report.problems += [*_no_room_for_failed_tasks(old, new, broker), *_missing_pauses(old, new)]
                connected = _connected_producers(old, new, broker)
                (report.warnings if dry_run or force else report.problems).extend(connected)
            if dry_run or report.problems:  # only then are the counts shown
                copier = Copier(source, None, replicas=0)
                copier.copy()
                report.results, report.chords = copier.results, copier.chords
        return report

    def _survey_queues(self, queues: dict[str, Queue], report: Report) -> None:
        for name, queue in queues.items():
            if name.startswith(DELAY_PREFIX):
                report.delayed["(all)"] += queue.messages
            elif belongs_to_app(self.old, queue):
                if queue.messages or not queue.counted:
                    report.warnings.append(
                        f"the app's own queue {name} holds {queue.messages or 'an unknown number of'}"
                        f" messages, which stay on {self.old.name}; let the app consume them first"
                    )
            elif (queue.messages or not queue.counted) and (
                name == FAILED or not INTERNAL_QUEUES.match(name)
            ):
                report.waiting[name] = queue.messages
        report.missing_queues = {*self.old.queues, *report.waiting} - {*self.new.queues, DEAD_LETTERS, FAILED}
        if names := ", ".join(sorted(report.missing_queues)):
            report.problems.append(f"it lacks queues: {names}; add them and run {self.new.command('up')}")

    def steps(self) -> str:
        """Describe the steps of `run` for the confirmation prompt."""
        old, new = self.old.name, self.new.name
        steps = [
            f"the schedulers of {old} stop, and those of {new} take over the schedule",
            f"producers are disconnected from {old}; publishing there fails from then on",
            f"the worker nodes of {old} finish their running tasks and stop",
            f"results, revokes, waiting, delayed and failed tasks, and dead letters move to {new}",
            f"all services of {old} stop",
        ]
        return (
            steps[0] if self.schedule_only else "\n".join(f"{n}. {step}" for n, step in enumerate(steps, 1))
        )

    def run(self, console: Console) -> Report:
        """Move the schedule, then the results, then the messages.

        Raises:
            ClusterkitError: a step failed or was interrupted. Nothing is lost, and a rerun resumes.
        """
        old, new = self.old, self.new
        phases = [*playbook.phases(old, "stop_schedulers"), _SCHEDULE]
        if not self.schedule_only:
            phases += [_PRODUCERS, *playbook.phases(old, "stop_workers"), RESULTS, MESSAGES]
        variables = session.base_variables(old)
        with (
            cluster_lock(old),
            audited(new),
            Progress(f"cluster {new.name}: import from {old.name}", phases, console) as progress,
            _resumable(old, new),
        ):
            playbook.run(old, "stop_schedulers", variables, progress)
            if old.external_scheduler:
                _disconnect(old, {f"{NODE}scheduler": "the external scheduler"}, progress)
            report = Report(schedule=_move_schedule(old, new, progress))
            if self.schedule_only:
                return report
            progress.start(_PRODUCERS)
            producers = {producer.user: producer.name for producer in old.all_producers}
            _disconnect(old, producers | {NODE + name: name for name in old.external}, progress)
            playbook.run(old, "stop_workers", variables, progress)
            _move_results(old, new, report, progress)
            progress.start(MESSAGES)
            shovel = Shovel(old, new, progress.doing)
            progress.start_step(old.name, "Move messages")  # enables periodic progress lines in a log
            shovel.run()
            progress.idle()
            progress.done(f"no messages left on {old.name}", changed=bool(shovel.waiting or shovel.delayed))
        del shovel.waiting[NOTIFICATIONS]
        return replace(report, waiting=shovel.waiting, delayed=shovel.delayed)


def _stores(cluster: Cluster) -> set[tuple[str, int, int]]:
    file = ClusterFile.load(cluster.operator_file)
    return {(place.host, place.port, place.database) for place in store_addresses(file)}


def _no_room_for_failed_tasks(old: Cluster, new: Cluster, broker: Broker) -> Iterator[str]:
    source = broker.queues().get(FAILED)
    if not (source and source.messages):
        return
    target = session.monitor(new).queues().get(FAILED)
    if target is None:
        yield f"it lacks the queue {FAILED} for the failed tasks; run {new.command('up')}"
        return
    total = source.messages + target.messages
    if 0 < (limit := capacity(target.settings, total, source.size + target.size)) < total:
        yield (
            f"it would have {total:,} failed tasks, but keeps only {limit:,}; raise its `failed_max_length`"
            f" or `failed_max_mib`, or drop some with {old.command('failed drop')}"
        )


def _missing_tasks(old: Cluster, new: Cluster) -> set[str]:
    offered = releases.tasks_of_clients(new)
    required = review.required_tasks(releases.tasks_of_clients(old))
    return {name for name in required if offered and name not in offered}


def _connected_producers(old: Cluster, new: Cluster, broker: Broker) -> Iterator[str]:
    servers = Servers(old, secrets.of(old))
    names = {
        user: f"producer {producer.name}"
        for producer in old.all_producers
        for user in servers.users(producer.user)
    }
    names |= {user: f"external node {name}" for name in old.exported for user in servers.users(NODE + name)}
    connections = broker.items("connections", "user", "peer_host")
    for user, host in sorted(
        {
            (connection["user"], connection["peer_host"])
            for connection in connections
            if connection.get("user") in names
        }
    ):
        yield (
            f"{names[user]} on {host} is still connected to {old.name}: restart it with the cluster"
            f" file of {new.name}, or pass --force to disconnect it"
        )


def _missing_pauses(old: Cluster, new: Cluster) -> Iterator[str]:
    with _both_stores(old, new) as (source, target):
        missing = (
            paused_queues.read(source, old.queues).keys() - paused_queues.read(target, new.queues).keys()
        )
    for queue in sorted(missing):
        yield (
            f"it would run the tasks of the paused queue {queue}: run"
            f" {new.command('queue pause', queue, '--reason', 'moved')}, or resume the queue on {old.name}"
        )


@contextlib.contextmanager
def _both_stores(old: Cluster, new: Cluster, *, decode: bool = False) -> Iterator[tuple[Any, Any]]:
    source, target = (
        store_client(
            ClusterFile.load(cluster.operator_file), retry_for=RETRY_TIMEOUT, decode_responses=decode
        )
        for cluster in (old, new)
    )
    try:
        with source, target:
            yield source, target
    except redis.exceptions.RedisError as error:
        raise ClusterUnreachableError(
            f"a result store request failed: {error}", next_step=_status_advice(old, new)
        ) from error


def _status_advice(old: Cluster, new: Cluster) -> str:
    return f"check both clusters with {old.command('status')} and {new.command('status')}"


def stop(old: Cluster, console: Console) -> None:
    """Stop the cluster ``old`` after its work has been moved to a new cluster.

    If ``old`` kept running, its clients would wait for results that now arrive only on the new cluster.
    """
    try:
        down.down(old, console)
    except ClusterkitError as error:
        # The error's own advice may be to repeat the command, which must not be read as repeating the move.
        fallback = f". If that command fails too: {error.next_step}" if error.next_step else ""
        error.next_step = (
            f"the move is complete; run {old.command('cluster down')} to stop the old cluster{fallback}"
        )
        raise


@contextlib.contextmanager
def _resumable(old: Cluster, new: Cluster) -> Iterator[None]:
    """Add how to resume the move to the next step of a `ClusterkitError` or Ctrl-C in the block."""
    resume = "run the same command to resume"
    try:
        yield
    except KeyboardInterrupt:
        raise InterruptedByUserError(
            f"interrupted while moving cluster {old.name!r} to {new.name!r}",
            next_step=f"nothing is lost; {resume}",
        ) from None
    except InterruptedByUserError as error:  # there is nothing to fix first
        error.next_step = f"nothing is lost; {resume}"
        raise
    except ClusterkitError as error:
        advice = ["nothing is lost", error.next_step]
        if (status := _status_advice(old, new)) != error.next_step:
            advice.append(status)
        if "to resume" not in error.next_step:
            advice.append(resume)
        error.next_step = "; ".join(filter(None, advice))
        raise


def _move_schedule(old: Cluster, new: Cluster, progress: Progress) -> list[str]:
    progress.start(_SCHEDULE)
    with _both_stores(old, new, decode=True) as (source, target):
        entries, kept = schedule.hand_over(source, target, replicas=existing.confirming_replicas(new))
    if kept:
        progress.notify(f"both schedules contain {', '.join(kept)}; keeping the entries of {new.name}")
    progress.done(f"moved to {new.name}", changed=True)
    return entries


def _disconnect(cluster: Cluster, names: dict[str, str], progress: Progress) -> None:
    """Delete RabbitMQ users until the next deployment. ``names`` maps each role to its owner's name."""
    broker = session.administrator(cluster)
    users = {user["name"] for user in broker.items("users", "name")}
    servers = Servers(cluster, secrets.of(cluster))
    for role, owner in names.items():
        for user in sorted(users & servers.users(role).keys()):
            broker.remove_user(user)
            progress.done(f"disconnected {owner}", changed=True)


def _move_results(old: Cluster, new: Cluster, report: Report, progress: Progress) -> None:
    progress.start(RESULTS)
    with _both_stores(old, new) as (source, target):
        copier = Copier(source, target, replicas=existing.confirming_replicas(new))
        copier.copy(progress.doing)
        if target.exists(revokes.KEY):
            _broadcast_revokes(new, target)
    report.results, report.chords, report.warnings = copier.results, copier.chords, [*copier.problems()]
    progress.done(
        f"{counted(copier.results, 'result')}, {counted(copier.chords, 'chord')}",
        changed=bool(copier.results),
    )


def _broadcast_revokes(cluster: Cluster, store: redis.Redis) -> None:
    """Tell the running workers to revoke the task ids that the result store lists as revoked."""
    control = session.operator_app(cluster).control
    cursor = None
    while cursor != 0:
        cursor, entries = revokes.names(store, cursor or 0)
        names = [
            name for name in map(bytes.decode, entries) if not name.startswith((revokes.RUNS, revokes.ABORT))
        ]
        control.broadcast("revoke", {"task_id": names, revokes.ALREADY_STORED: True})
    # Nodes handle commands in order, so a reply confirms the revokes.
    if unresponsive := unresponsive_nodes(cluster):
        raise ClusterUnhealthyError(
            f"some worker nodes of cluster {cluster.name!r} are not responding: {', '.join(unresponsive)}."
            " The move cannot continue until they confirm that they received the list of revoked tasks."
            " Check that those nodes are running"
        )
