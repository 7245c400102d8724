"""Removes a queue that left the inventory: its messages, and those still to come, go to another queue."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any

from clusterkit.ops.config.topology import DELAY_EXCHANGE, EXCHANGE
from clusterkit.ops.queues import shovel
from clusterkit.ops.queues.transport import connected
from clusterkit.ops.remote import queue_problems, session
from clusterkit.runtime._config.x_death import DEAD_LETTERS
from clusterkit.runtime._util.suggest import did_you_mean
from clusterkit.runtime.errors import BadInputError

if TYPE_CHECKING:
    from collections.abc import Callable

    from kombu import Connection

    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.remote.management import Broker


def remove(cluster: Cluster, queue: str, to: str, report: Callable[[str], None]) -> int:
    """Move the messages of ``queue`` to ``to`` and delete it; return how many were moved.

    Tasks with a delay that are for ``queue`` go to ``to`` from then on, also when somebody deleted it before.
    A message is removed when the broker has confirmed its copy: ended by force in between, one is in both.

    Raises:
        BadInputError: the inventory has ``queue``, or lacks ``to``; it is Celery's or the kit's; there is
            none; a worker node takes tasks from it or runs some; it has dead letters that cannot leave it.
        ClusterUnreachableError, PublishTimeoutError: the broker went away, ``to`` is full, or publishers are
            held back. The same command goes on.
        InterruptedByUserError: likewise.
    """
    _check_names(cluster, queue, to)
    with session.administrator(cluster) as broker, connected(cluster) as connection:
        there, bindings = queue in broker.queues(), broker.declared()["bindings"]
        if not there and queue not in queue_problems.unbound_delay_targets(bindings):
            raise BadInputError(
                f"there is no queue {queue!r}", next_step=f"{cluster.make('cluster-status')} lists the queues"
            )
        if there:
            _check_unused(cluster, connection, queue)
        for name in _names(cluster, queue, bindings):
            _redirect(connection, name, queue if there else "", to)
        if not there:
            return 0
        moved = shovel.empty(
            cluster,
            queue,
            cluster,
            lambda publisher, one: publisher.publish(one.without_deaths(), to),
            report,
        )
        report("waiting until the broker has counted what is left")
        _wait_until_empty(cluster, broker, queue)
        _check_unused(cluster, connection, queue)
        with connection.channel() as channel:
            channel.queue_delete(queue)
        if queue in {policy["name"] for policy in broker.declared()["policies"]}:
            broker.remove_policy(queue)
    return moved


def _check_names(cluster: Cluster, queue: str, to: str) -> None:
    if queue in cluster.queues:
        raise BadInputError(
            f"queue {queue!r} is in the inventory",
            next_step=f"take it out there, then {cluster.make('cluster-up')}, then this again",
        )
    if queue == DEAD_LETTERS or queue_problems.INTERNAL_QUEUES.match(queue):
        raise BadInputError(f"queue {queue!r} is Celery's or the kit's own, and is needed")
    if to not in cluster.queues:
        raise BadInputError(
            f"the inventory has no queue {to!r} to move messages to",
            next_step=did_you_mean(to, cluster.queues),
        )


def _check_unused(cluster: Cluster, connection: Connection, queue: str) -> None:
    """Raise while anybody consumes from ``queue``, or holds a message of it: RabbitMQ counts both."""
    with connection.channel() as channel:
        if not channel.queue_declare(queue, passive=True).consumer_count:
            return
    raise BadInputError(
        f"a worker node takes tasks from queue {queue}, or runs one that it had from there",
        next_step=f"{cluster.make('cluster-up')}, if the inventory changed since; then wait for the task",
    )


def _names(cluster: Cluster, queue: str, bindings: list[dict[str, Any]]) -> set[str]:
    """Return the names whose tasks go to ``queue``: its own, and those of queues that were removed before."""
    keys = {binding["routing_key"] for binding in bindings if _ends(binding) == (EXCHANGE, queue)}
    names = {key.removeprefix("#.") for key in keys} - cluster.queues.keys()
    return {queue} | {name for name in names if not set("#*") & set(name)}


def _ends(binding: dict[str, Any]) -> tuple[str, str]:
    return binding["source"], binding["destination"]


def _redirect(connection: Connection, name: str, queue: str, to: str) -> None:
    """Have what is published for ``name`` from now on go to ``to``, above all tasks with a delay.

    Without a way, such a task could not leave the delays, and 32 of them would hold up all others. The way to
    ``queue`` is closed first, or a task could get into both; one that comes in between waits.
    """
    with connection.channel() as channel:
        for key in (name, f"#.{name}"):
            if queue:
                channel.queue_unbind(queue, EXCHANGE, key)
            channel.queue_bind(to, EXCHANGE, key)
        channel.exchange_bind(EXCHANGE, DELAY_EXCHANGE, f"#.{name}")


def _wait_until_empty(cluster: Cluster, broker: Broker, queue: str) -> None:
    """Wait until the broker counts nothing in ``queue``: it deletes a quorum queue with all that it holds."""
    give_up_at = time.monotonic() + shovel.COUNTED_LATE
    time.sleep(queue_problems.STATS_DELAY)
    while (found := broker.queues()[queue]).messages:
        if time.monotonic() > give_up_at:
            left = found.ready + found.unacknowledged
            raise BadInputError(
                f"queue {queue} still has {left} messages and {found.held} dead letters that cannot leave it",
                next_step=f"{cluster.make('cluster-status')} says why, then this again",
            )
        time.sleep(1)
