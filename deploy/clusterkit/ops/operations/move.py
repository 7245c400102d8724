"""Hands all work of a cluster over to another one (blue/green), where no upgrade in place is possible.

The order is what loses nothing: first the old cluster comes to rest, then the new one learns what is known of
tasks, and only then it gets their messages. Every step may be repeated, so no record is kept of them.
"""

from __future__ import annotations

import contextlib
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Any, Final

import redis.exceptions

from clusterkit.ops.common.errors import ClusterUnhealthyError, PreflightError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.operations import down, rollout, schedule, store_migration
from clusterkit.ops.queues.shovel import Shovel
from clusterkit.ops.remote import playbook, queue_problems, session
from clusterkit.ops.state import releases
from clusterkit.ops.state.lock import audited, cluster_lock
from clusterkit.runtime._config.cluster_file import ClusterFile
from clusterkit.runtime._config.node_name import logical
from clusterkit.runtime._config.schedule_keys import LOCK
from clusterkit.runtime._config.x_death import DEAD_LETTERS, NOTICES
from clusterkit.runtime._store import revokes
from clusterkit.runtime._store.connection import RETRY_TIMEOUT, store_addresses, store_client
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
#: Seconds for the worker nodes of the new cluster to answer.
_ANSWER: Final = 60.0
#: Share of its memory that the new result store may have in use afterwards: its own tasks go on meanwhile.
_FULL: Final = 0.9


@dataclass(frozen=True)
class Moved:
    """What one run of a move has brought to the new cluster."""

    schedule: tuple[str, ...]
    """The entries that programs had added to it."""
    waiting: dict[str, int] = field(default_factory=dict)
    """Tasks, by queue."""
    delayed: dict[str, int] = field(default_factory=dict)
    dead_letters: int = 0
    results: int = 0

    def to_json(self) -> dict[str, Any]:
        """Return it as JSON-safe values."""
        return asdict(self)


def check(old: Cluster, new: Cluster, *, schedule_only: bool = False, force: bool = False) -> None:
    """Make sure that ``new`` can take over from ``old``. Nothing is changed.

    With ``force`` producers may be connected to ``old``, and the app of ``new`` may lack tasks.

    Raises:
        BadInputError: the two are one cluster.
        PreflightError: it cannot; has every reason.
        ClusterUnreachableError: the broker or the result store of either does not answer.
    """
    if _stores(old) & _stores(new):
        raise BadInputError(
            f"clusters {old.name!r} and {new.name!r} have the same result store",
            next_step="TO= names another cluster, which is up beside this one: docs/howto/move.md",
        )
    wrong = [f"{node} does not answer: {new.make('cluster-status')}" for node in _silent_nodes(new)]
    with session.administrator(old) as broker:
        wrong += _missing_queues(old, new, broker)
        if not force:
            wrong += _missing_tasks(old, new)
        if not (force or schedule_only):
            wrong += _connected_producers(old, new, broker)
    wrong += _of_the_store(old, new)
    if old.outbox and new.outbox:
        wrong.append(f"both send from an outbox: leave `outbox` out of {new.name} until the move is over")
    if wrong:
        raise PreflightError(
            f"nothing was changed; cluster {new.name!r} cannot take over from {old.name!r} yet:",
            wrong,
            next_step="mend that, then the same command again (docs/howto/move.md)",
        )


def _stores(cluster: Cluster) -> set[tuple[str, int]]:
    return {(place.host, place.port) for place in store_addresses(_file(cluster))}


def _file(cluster: Cluster) -> ClusterFile:
    return ClusterFile.load(cluster.state_dir / "operator.json")


def _silent_nodes(cluster: Cluster) -> list[str]:
    """Return the worker nodes that do not answer; a probe task would wait behind what was moved before.

    Not those of the pool solo, which answer only between tasks.
    """
    nodes = cluster.expected_nodes()
    answers = session.operator_app(cluster).control.ping(timeout=_ANSWER, limit=len(nodes))
    heard = {logical(name) for answer in answers for name in answer}
    return [name for name, node in nodes if name not in heard and node.pool != "solo"]


def _missing_queues(old: Cluster, new: Cluster, broker: Broker) -> Iterator[str]:
    filled = {
        name
        for name, queue in broker.queues().items()
        if (queue.messages or not queue.counted) and not queue_problems.INTERNAL_QUEUES.match(name)
    }
    if missing := sorted({*old.queues, *filled} - {*new.queues, DEAD_LETTERS}):
        yield f"it lacks queues: {', '.join(missing)}; add them there, then {new.make('cluster-up')}"


def _missing_tasks(old: Cluster, new: Cluster) -> Iterator[str]:
    offered = releases.tasks_of_clients(new)
    required = rollout.required_tasks(releases.tasks_of_clients(old))
    if missing := [name for name in required if name not in offered]:
        yield f"its app lacks tasks: {', '.join(missing)}; with FORCE=yes those that wait become dead letters"


def _connected_producers(old: Cluster, new: Cluster, broker: Broker) -> Iterator[str]:
    names = {producer.user: producer.name for producer in old.all_producers}
    connections = broker.items("connections", "user", "peer_host")
    for user, host in sorted(
        {(one["user"], one["peer_host"]) for one in connections if one.get("user") in names}
    ):
        yield (
            f"producer {names[user]} on {host} is still connected to {old.name}: restart it with a file of"
            f" {new.name}; FORCE=yes shuts it out"
        )


def _of_the_store(old: Cluster, new: Cluster) -> Iterator[str]:
    with _both_stores(old, new) as (source, target):
        here, there, has_scheduler = source.info("memory"), target.info("memory"), target.exists(LOCK)
    if not has_scheduler:
        yield f"none of its schedulers is at work: {new.make('cluster-status')}"
    needed = (here["used_memory"] - here["used_memory_startup"]) / 1e6
    free = max(_FULL * there["maxmemory"] - there["used_memory"], 0) / 1e6
    if there["maxmemory"] and needed > free:
        yield f"its result store has room for {free:,.0f} MB, and the results take {needed:,.0f} MB"


@contextlib.contextmanager
def _both_stores(old: Cluster, new: Cluster, *, decode: bool = False) -> Iterator[tuple[Any, Any]]:
    source, target = (
        store_client(_file(one), retry_for=RETRY_TIMEOUT, decode_responses=decode) for one in (old, new)
    )
    try:
        with source, target:
            yield source, target
    except redis.exceptions.RedisError as error:
        raise ClusterUnreachableError(f"a result store fails: {error}", next_step=_look(old, new)) from error


def _look(old: Cluster, new: Cluster) -> str:
    return f"{old.make('cluster-status')} and {new.make('cluster-status')} say how the two are"


def steps(old: Cluster, new: Cluster, *, schedule_only: bool = False) -> str:
    """Return what a move does, for whoever is asked to allow it."""
    planned = [
        f"the schedulers of {old.name} stop, and those of {new.name} go on with their schedule",
        f"producers are shut out of {old.name}: one that still sends tasks there gets an error",
        f"the worker nodes of {old.name} finish their running tasks, and stop",
        f"results, revokes, waiting and delayed tasks and dead letters move to {new.name}",
        f"all of {old.name} stops",
    ]
    return planned[0] if schedule_only else "\n".join(f"{n}. {step}" for n, step in enumerate(planned, 1))


def move(old: Cluster, new: Cluster, console: Console, *, schedule_only: bool = False) -> Moved:
    """Do the ``steps`` but the last, which is ``stop``; ``check`` comes first.

    Raises:
        ClusterkitError: a step failed, or was interrupted; nothing is lost, and the same call goes on.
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
        entries = _move_schedule(old, new, progress)
        if schedule_only:
            return Moved(entries)
        _shut_out_producers(old, progress)
        playbook.run(old, "stop_workers", variables, progress)
        stored = _move_results(old, new, progress)
        progress.start(_MESSAGES)
        shovel = Shovel(old, new, progress.doing)
        progress.begin(old.name, "Move its messages")  # a log tells from time to time that it goes on
        shovel.run()
        progress.idle()
        progress.done(f"{old.name} has none left", changed=bool(shovel.waiting or shovel.delayed))
    tasks = {queue: count for queue, count in shovel.waiting.items() if queue not in {DEAD_LETTERS, NOTICES}}
    return Moved(entries, tasks, dict(shovel.delayed), shovel.waiting[DEAD_LETTERS], stored)


def stop(old: Cluster, console: Console) -> None:
    """Stop a cluster that has moved, so that nobody goes on waiting there for a result."""
    try:
        down.down(old, console)
    except ClusterkitError as error:
        error.next_step = f"all has moved; only {old.make('cluster-down')} is left to do"
        raise


@contextlib.contextmanager
def _resumable(old: Cluster, new: Cluster) -> Iterator[None]:
    """Have each error advise to go on: the old worker nodes must not run again with half of the results."""
    advice = "nothing is lost, and the same command goes on"
    try:
        yield
    except KeyboardInterrupt:
        raise InterruptedByUserError("interrupted", next_step=advice) from None
    except ClusterkitError as error:
        error.next_step = (
            advice if isinstance(error, InterruptedByUserError) else f"{advice}; {_look(old, new)}"
        )
        raise


def _move_schedule(old: Cluster, new: Cluster, progress: Progress) -> tuple[str, ...]:
    progress.start(_SCHEDULE)
    with _both_stores(old, new, decode=True) as (source, target):
        entries, kept = schedule.hand_over(source, target, replicated=new.sentinel)
    if kept:
        progress.tell(f"both schedules had {', '.join(kept)}; what {new.name} has of them stays")
    progress.done(f"{new.name} has it", changed=True)
    return tuple(entries)


def _shut_out_producers(cluster: Cluster, progress: Progress) -> None:
    """Have no task confirmed that nobody would run; the next ``up`` makes the users again."""
    progress.start(_PRODUCERS)
    with session.administrator(cluster) as broker:
        users = {user["name"] for user in broker.items("users", "name")}
        for producer in cluster.all_producers:
            if producer.user in users:
                broker.remove_user(producer.user)
                progress.done(f"{producer.name} is shut out", changed=True)


def _move_results(old: Cluster, new: Cluster, progress: Progress) -> int:
    progress.start(_RESULTS)
    with _both_stores(old, new) as (source, target):
        moved = store_migration.move(source, target, progress.doing, replicated=new.sentinel)
        if target.exists(revokes.KEY):
            _tell_revoked(new, target)
    progress.done(f"{moved} moved", changed=bool(moved))
    return moved


def _tell_revoked(cluster: Cluster, store: redis.Redis) -> None:
    """Tell worker nodes what their store says is revoked: they read that only when they connect."""
    control = session.operator_app(cluster).control
    cursor = None
    while cursor != 0:
        cursor, notes = revokes.names(store, cursor or 0)
        names = [
            name for name in map(bytes.decode, notes) if not name.startswith((revokes.RUNS, revokes.ABORT))
        ]
        control.broadcast("revoke", {"task_id": names, "noted": True})
    if silent := _silent_nodes(cluster):  # they take commands in order
        raise ClusterUnhealthyError(
            f"no answer from {', '.join(silent)} of cluster {cluster.name!r}, which could run revoked tasks"
        )
