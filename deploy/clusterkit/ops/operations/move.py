"""Move all work from one cluster to another (blue/green), for when an in-place upgrade is impossible.

The old cluster first stops running tasks. Results and revoked task ids are moved next, and messages last.
Every step is safe to repeat, so an interrupted move can simply be run again.
"""

from __future__ import annotations

import contextlib
from dataclasses import asdict, dataclass, field
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Any, Final

import redis.exceptions

from clusterkit.ops.common.errors import ClusterUnhealthyError, PreflightError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.config.servers import Servers
from clusterkit.ops.health import queue_problems
from clusterkit.ops.operations import down, schedule, store_migration
from clusterkit.ops.queues.shovel import Shovel
from clusterkit.ops.remote import playbook, session
from clusterkit.ops.remote.replies import from_all
from clusterkit.ops.state import releases, secrets
from clusterkit.ops.state.lock import audited, cluster_lock
from clusterkit.runtime._deploy import review
from clusterkit.runtime._store import revokes
from clusterkit.runtime._store.connection import RETRY_TIMEOUT, store_addresses, store_client
from clusterkit.runtime.contract import pauses
from clusterkit.runtime.contract.cluster_file import NODE, ClusterFile
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.contract.node_name import logical
from clusterkit.runtime.contract.schedule_keys import LOCK
from clusterkit.runtime.contract.x_death import DEAD_LETTERS, NOTIFICATIONS
from clusterkit.runtime.errors import (
    BadInputError,
    ClusterkitError,
    ClusterUnreachableError,
    InterruptedByUserError,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

    from rich.console import Console

    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.remote.management import Broker

_SCHEDULE, _PRODUCERS, _RESULTS, _MESSAGES = "Schedule", "Producers", "Results", "Messages"
_PING_TIMEOUT: Final = 60.0  # seconds
#: The share of the new result store's memory that may be in use after the move. Its own tasks need the rest.
_MAX_MEMORY_SHARE: Final = 0.9


@dataclass(frozen=True)
class Moved:
    """A summary of the schedule entries, messages and results that `move` transferred to the new cluster."""

    schedule: tuple[str, ...]
    """Names of the schedule entries that had been added at run time."""
    waiting: dict[str, int] = field(default_factory=dict)
    """The number of tasks per queue."""
    delayed: dict[str, int] = field(default_factory=dict)
    dead_letters: int = 0
    results: int = 0
    failed_tasks: int = 0

    def to_json(self) -> dict[str, Any]:
        """Return the result as a JSON-serializable dict."""
        return asdict(self)


def check(old: Cluster, new: Cluster, *, schedule_only: bool = False, force: bool = False) -> None:
    """Check that ``new`` can take over from ``old``, without changing anything.

    ``force`` skips two checks: that no producer is connected to ``old``, and that ``new`` has every task.

    Raises:
        BadInputError: both clusters use the same result store.
        PreflightError: the move is not possible; lists all reasons.
        ClusterUnreachableError: a broker or result store is not responding.
    """
    if _stores(old) & _stores(new):
        raise BadInputError(
            f"cannot move cluster {old.name!r} to {new.name!r}: both have the same result store",
            next_step="set --to to a separate, running cluster; see docs/howto/move.md",
        )
    reasons = [
        f"{node} is not responding; run {new.command('cluster status')}" for node in unresponsive_nodes(new)
    ]
    broker = session.administrator(old)
    reasons += _missing_queues(old, new, broker)
    if not schedule_only:
        reasons += _no_room_for_failed_tasks(old, new, broker)
    if not force:
        reasons += _missing_tasks(old, new)
    if not (force or schedule_only):
        reasons += _connected_producers(old, new, broker)
    reasons += _store_problems(old, new)
    if not schedule_only:
        reasons += _missing_pauses(old, new)
    if old.outbox and new.outbox:
        reasons.append(f"both clusters relay an outbox; remove `outbox` from {new.name} until after the move")
    if reasons:
        raise PreflightError(
            f"nothing was changed; cluster {new.name!r} cannot take over from {old.name!r} yet:",
            reasons,
            next_step="fix these problems and run the command again; see docs/howto/move.md",
        )


def _stores(cluster: Cluster) -> set[tuple[str, int]]:
    return {(place.host, place.port) for place in store_addresses(_file(cluster))}


def _file(cluster: Cluster) -> ClusterFile:
    return ClusterFile.load(cluster.state_dir / "operator.json")


def unresponsive_nodes(cluster: Cluster) -> list[str]:
    """Return the worker nodes that miss a Celery ping, except solo nodes, which cannot reply while busy."""
    nodes = cluster.expected_nodes()
    ping = partial(session.operator_app(cluster).control.ping, timeout=_PING_TIMEOUT)
    replied = set(map(logical, from_all(cluster, lambda limit: [*chain(*ping(limit=limit))], list)))
    nodes += cluster.absent(replied)
    return [name for name, node in nodes if name not in replied and node.pool != "solo"]


def _missing_queues(old: Cluster, new: Cluster, broker: Broker) -> Iterator[str]:
    non_empty = {
        name
        for name, queue in broker.queues().items()
        if (queue.messages or not queue.counted) and not queue_problems.INTERNAL_QUEUES.match(name)
    }
    if missing := sorted({*old.queues, *non_empty} - {*new.queues, DEAD_LETTERS}):
        yield f"it lacks queues: {', '.join(missing)}; add them there and run {new.command('cluster up')}"


def _no_room_for_failed_tasks(old: Cluster, new: Cluster, broker: Broker) -> Iterator[str]:
    source = broker.queues().get(FAILED)
    if not (source and source.messages):
        return
    target = session.monitor(new).queues().get(FAILED)
    if target is None:
        yield f"it lacks the queue {FAILED} for the failed tasks; run {new.command('cluster up')}"
    elif (total := source.messages + target.messages) > new.failed_max_length:
        yield (
            f"it would have {total:,} failed tasks, but keeps only {new.failed_max_length:,}; raise its"
            f" `failed_max_length`, or drop some with {old.command('failed drop')}"
        )


def _missing_tasks(old: Cluster, new: Cluster) -> Iterator[str]:
    offered = releases.tasks_of_clients(new)
    required = review.required_tasks(releases.tasks_of_clients(old))
    if missing := [name for name in required if offered and name not in offered]:
        yield f"its app lacks tasks: {', '.join(missing)}; with --force, their messages are dead-lettered"


def _connected_producers(old: Cluster, new: Cluster, broker: Broker) -> Iterator[str]:
    servers = Servers(old, secrets.of(old))
    names = {servers.user(one.user): f"producer {one.name}" for one in old.all_producers}
    names |= {servers.user(NODE + name): f"external node {name}" for name in old.exported}
    connections = broker.items("connections", "user", "peer_host")
    for user, host in sorted(
        {(one["user"], one["peer_host"]) for one in connections if one.get("user") in names}
    ):
        yield (
            f"{names[user]} on {host} is still connected to {old.name}: restart it with the cluster"
            f" file of {new.name}, or pass --force to disconnect it"
        )


def _store_problems(old: Cluster, new: Cluster) -> Iterator[str]:
    with _both_stores(old, new) as (source, target):
        old_info, new_info, has_scheduler = source.info("memory"), target.info("memory"), target.exists(LOCK)
    if not has_scheduler:
        yield f"it has no active scheduler; run {new.command('cluster status')}"
    if lack := lack_of_memory(new_info, old_info["used_memory"] - old_info["used_memory_startup"]):
        yield lack


def lack_of_memory(info: Any, needed: int) -> str:
    """Return why a result store with this ``INFO memory`` cannot take ``needed`` more bytes, or ""."""
    free = max(_MAX_MEMORY_SHARE * info["maxmemory"] - info["used_memory"], 0)
    if info["maxmemory"] and needed > free:
        return f"its result store has {free / 1e6:,.0f} MB free, but the results need {needed / 1e6:,.0f} MB"
    return ""


def _missing_pauses(old: Cluster, new: Cluster) -> Iterator[str]:
    with _both_stores(old, new) as (source, target):
        missing = pauses.read(source, old.queues).keys() - pauses.read(target, new.queues).keys()
    for queue in sorted(missing):
        yield (
            f"it would run the tasks of the paused queue {queue}: run"
            f" {new.command('queue pause', queue, '--reason', 'moved')}, or resume the queue on {old.name}"
        )


@contextlib.contextmanager
def _both_stores(old: Cluster, new: Cluster, *, decode: bool = False) -> Iterator[tuple[Any, Any]]:
    source, target = (
        store_client(_file(one), retry_for=RETRY_TIMEOUT, decode_responses=decode) for one in (old, new)
    )
    try:
        with source, target:
            yield source, target
    except redis.exceptions.RedisError as error:
        raise ClusterUnreachableError(
            f"a result store request failed: {error}", next_step=_status_advice(old, new)
        ) from error


def _status_advice(old: Cluster, new: Cluster) -> str:
    return f"check both clusters with {old.command('cluster status')} and {new.command('cluster status')}"


def steps(old: Cluster, new: Cluster, *, schedule_only: bool = False) -> str:
    """Describe the steps of the move for the confirmation prompt."""
    planned = [
        f"the schedulers of {old.name} stop, and those of {new.name} take over the schedule",
        f"producers are disconnected from {old.name}; publishing there fails from then on",
        f"the worker nodes of {old.name} finish their running tasks and stop",
        f"results, revokes, waiting and delayed tasks and dead letters move to {new.name}",
        f"all services of {old.name} stop",
    ]
    return planned[0] if schedule_only else "\n".join(f"{n}. {step}" for n, step in enumerate(planned, 1))


def move(old: Cluster, new: Cluster, console: Console, *, schedule_only: bool = False) -> Moved:
    """Move the schedule, results and messages to ``new``. Call `check` before and `stop` afterwards.

    Raises:
        ClusterkitError: a step failed or was interrupted. Nothing is lost, and a rerun resumes.
    """
    phases = [*playbook.phases(old, "stop_schedulers"), _SCHEDULE]
    if not schedule_only:
        phases += [_PRODUCERS, *playbook.phases(old, "stop_workers"), _RESULTS, _MESSAGES]
    variables = session.base_variables(old)
    with (
        cluster_lock(old),
        audited(new),
        Progress(f"cluster {old.name}: move to {new.name}", phases, console) as progress,
        _resumable(old, new),
    ):
        playbook.run(old, "stop_schedulers", variables, progress)
        if old.external_scheduler:
            _disconnect(old, {f"{NODE}scheduler": "the external scheduler"}, progress)
        entries = _move_schedule(old, new, progress)
        if schedule_only:
            return Moved(entries)
        progress.start(_PRODUCERS)
        producers = {one.user: one.name for one in old.all_producers}
        _disconnect(old, producers | {NODE + name: name for name in old.external}, progress)
        playbook.run(old, "stop_workers", variables, progress)
        stored = _move_results(old, new, progress)
        progress.start(_MESSAGES)
        shovel = Shovel(old, new, progress.doing)
        progress.start_step(old.name, "Move messages")  # enables periodic progress lines in a log
        shovel.run()
        progress.idle()
        progress.done(f"no messages left on {old.name}", changed=bool(shovel.waiting or shovel.delayed))
    own = {DEAD_LETTERS, NOTIFICATIONS, FAILED}
    tasks = {queue: count for queue, count in shovel.waiting.items() if queue not in own}
    dead, failed = shovel.waiting[DEAD_LETTERS], shovel.waiting[FAILED]
    return Moved(entries, tasks, dict(shovel.delayed), dead, stored, failed)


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


def _move_schedule(old: Cluster, new: Cluster, progress: Progress) -> tuple[str, ...]:
    progress.start(_SCHEDULE)
    with _both_stores(old, new, decode=True) as (source, target):
        entries, kept = schedule.hand_over(source, target, replicated=new.sentinel)
    if kept:
        progress.notify(f"both schedules contain {', '.join(kept)}; keeping the entries of {new.name}")
    progress.done(f"moved to {new.name}", changed=True)
    return tuple(entries)


def _disconnect(cluster: Cluster, names: dict[str, str], progress: Progress) -> None:
    """Delete RabbitMQ users until the next deployment. ``names`` maps each role to its owner's name."""
    broker = session.administrator(cluster)
    users = {user["name"] for user in broker.items("users", "name")}
    servers = Servers(cluster, secrets.of(cluster))
    for role, owner in names.items():
        if servers.user(role) in users:
            broker.remove_user(servers.user(role))
            progress.done(f"disconnected {owner}", changed=True)


def _move_results(old: Cluster, new: Cluster, progress: Progress) -> int:
    progress.start(_RESULTS)
    with _both_stores(old, new) as (source, target):
        moved = store_migration.move(source, target, progress.doing, replicated=new.sentinel)
        if target.exists(revokes.KEY):
            _broadcast_revokes(new, target)
    progress.done(f"{moved} moved", changed=bool(moved))
    return moved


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
