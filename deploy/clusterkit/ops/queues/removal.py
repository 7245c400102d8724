"""Delete a queue that is no longer in the inventory, and redirect its messages to another queue."""

import time
from typing import Any
lazy from collections.abc import Callable

from redis.exceptions import RedisError
lazy from kombu import Connection

from clusterkit.ops.config.topology import EXCHANGE
from clusterkit.ops.health import queue_problems
from clusterkit.ops.queues import shovel
from clusterkit.ops.queues.transport import connected
from clusterkit.ops.remote import session
from clusterkit.ops.remote.management import STATS_DELAY, Broker
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.contract.x_death import DEAD_LETTERS
from clusterkit.runtime.core.store import paused_queues
from clusterkit.runtime.core.store.connection import RETRY_TIMEOUT, store_client
from clusterkit.runtime.errors import BadInputError, ClusterUnreachableError
from clusterkit.runtime.util.suggest import did_you_mean
lazy from clusterkit.ops.inventory.model import Cluster


def remove(cluster: Cluster, queue: str, to: str, report: Callable[[str], None]) -> int:
    """Move the messages in ``queue`` to ``to``, delete ``queue``, and return the number moved.

    Delayed tasks for ``queue`` are routed to ``to`` from then on, even if ``queue`` was already deleted.
    Killing the command can duplicate a message, because the copy is published before the acknowledgement.

    Raises:
        BadInputError: ``queue`` is in the inventory, internal, missing, paused, in use, or has undeliverable
            dead letters; or ``to`` is not in the inventory.
        ClusterUnreachableError, PublishTimeoutError, InterruptedByUserError: the connection was lost, ``to``
            is full, publishers are blocked, or Ctrl-C was pressed. A rerun resumes.
    """
    _check_names(cluster, queue, to)
    _check_not_paused(cluster, queue, to)
    broker = session.administrator(cluster)
    with connected(cluster) as connection:
        existing, bindings = broker.queues().get(queue), broker.declared()["bindings"]
        if existing and queue_problems.belongs_to_app(cluster, existing):
            raise BadInputError(
                f"cannot remove queue {queue!r}: it is the app's own, and its messages are not tasks",
                next_step="let the app delete the queue, or remove it from `app_queues` first",
            )
        exists = existing is not None
        if not exists and queue not in queue_problems.unbound_delay_targets(bindings):
            raise BadInputError(
                f"there is no queue {queue!r}",
                next_step=f"run {cluster.command('status')} to list queues",
            )
        if exists:
            _check_unused(cluster, connection, queue)
        for name in _names(cluster, queue, bindings):
            _redirect(connection, name, queue if exists else "", to)
        if not exists:
            return 0
        moved = shovel.empty(cluster, queue, cluster, lambda _: (to, 0), report)
        report("waiting for the broker to update its message counts")
        _wait_until_empty(cluster, broker, queue)
        _check_unused(cluster, connection, queue)
        with connection.channel() as channel:
            channel.queue_delete(queue)
        if queue in {policy["name"] for policy in broker.declared()["policies"]}:
            broker.remove_policy(queue)
    return moved


def _check_names(cluster: Cluster, queue: str, to: str) -> None:
    if queue in cluster.queues and cluster.derivation:
        raise BadInputError(
            f"cannot remove queue {queue!r}: the next deployment would recreate it, because queues are"
            " derived from the app when the inventory has no `queues` setting",
            next_step="list the other queues in the inventory's `queues`,"
            f" run {cluster.command('up')}, then repeat this command",
        )
    if queue in cluster.queues:
        raise BadInputError(
            f"cannot remove queue {queue!r} while it is in the inventory",
            next_step=f"delete the queue from the inventory, run {cluster.command('up')},"
            " then repeat this command",
        )
    if queue == DEAD_LETTERS or queue_problems.INTERNAL_QUEUES.match(queue):
        raise BadInputError(f"cannot remove queue {queue!r}: Celery or clusterkit needs it")
    if to not in cluster.queues:
        raise BadInputError(
            f"the inventory has no queue {to!r} to move messages to",
            next_step=did_you_mean(to, cluster.queues),
        )


def _check_not_paused(cluster: Cluster, queue: str, to: str) -> None:
    file = ClusterFile.load(cluster.operator_file)
    try:
        with store_client(file, retry_for=RETRY_TIMEOUT) as store:
            pause = paused_queues.read(store, [queue]).get(queue)
    except RedisError as error:
        raise ClusterUnreachableError(
            f"cannot check whether queue {queue} is paused: the result store is not responding: {error}",
            next_step=f"check {cluster.command('status')}, then repeat this command",
        ) from error
    if pause:
        raise BadInputError(
            f"cannot remove a paused queue; {pause}",
            next_step=f"run {cluster.command('queue resume', queue)}, then repeat this command."
            f" Removal moves the waiting tasks to queue {to}: if they must not run yet, pause {to} first",
        )


def _check_unused(cluster: Cluster, connection: Connection, queue: str) -> None:
    """Raise if ``queue`` has a consumer, including a cancelled one that holds unacknowledged messages."""
    with connection.channel() as channel:
        if not channel.queue_declare(queue, passive=True).consumer_count:
            return
    raise BadInputError(
        f"cannot remove queue {queue}: a worker node is still consuming from it, or running one of its tasks",
        next_step=f"run {cluster.command('up')} so that the workers stop consuming from the queue,"
        " wait for its running tasks to finish, then repeat this command",
    )


def _names(cluster: Cluster, queue: str, bindings: list[dict[str, Any]]) -> set[str]:
    """Return ``queue`` and the names of earlier removed queues whose messages are routed to ``queue``."""
    keys = {
        binding["routing_key"]
        for binding in bindings
        if (binding["source"], binding["destination"]) == (EXCHANGE, queue)
    }
    names = {key.removeprefix("#.") for key in keys} - cluster.queues.keys()
    return {queue} | {name for name in names if not set("#*") & set(name)}


def _redirect(connection: Connection, name: str, queue: str, to: str) -> None:
    """Route future messages with the routing key ``name``, including delayed tasks, to the queue ``to``.

    The due queue of ``name`` stays, because a task can be delayed for years. The old ``queue`` is unbound
    first, so that no task reaches both queues.
    """
    with connection.channel() as channel:
        for key in (name, f"#.{name}"):
            if queue:
                channel.queue_unbind(queue, EXCHANGE, key)
            channel.queue_bind(to, EXCHANGE, key)


def _wait_until_empty(cluster: Cluster, broker: Broker, queue: str) -> None:
    """Wait until ``queue`` is empty, because deleting a quorum queue discards its messages."""
    deadline = time.monotonic() + shovel.STATS_TIMEOUT
    time.sleep(STATS_DELAY)
    while (current := broker.queues()[queue]).messages or not current.counted:
        if time.monotonic() > deadline:
            if not current.counted:
                raise ClusterUnreachableError(
                    f"queue {queue} was not deleted, because the broker does not report its message count",
                    next_step=f"check {cluster.command('status')}, then repeat this command",
                )
            left = current.ready + current.unacknowledged
            raise BadInputError(
                f"queue {queue} was not deleted, because it is not empty: it still has {left} messages,"
                f" plus {current.held} that are waiting to move to the dead-letter queue",
                next_step="repeat this command; if it fails again, check whether the dead-letter queue is"
                f" full or missing: {cluster.command('status')}",
            )
        time.sleep(1)
