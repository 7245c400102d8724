"""Pause or resume a queue: set or delete a key in the result store, and wait for the workers to react."""

import contextlib
import time
from dataclasses import dataclass
from typing import Any, Final
lazy from collections.abc import Callable, Iterator

from kombu.exceptions import OperationalError
from redis.exceptions import RedisError
lazy from celery import Celery

from clusterkit.ops.common.errors import ClusterUnhealthyError, PreflightError
from clusterkit.ops.remote import session
from clusterkit.ops.remote.replies import listeners
from clusterkit.ops.state import audit
from clusterkit.ops.state.credentials import existing
from clusterkit.runtime.contract import pauses
from clusterkit.runtime.contract.node_name import logical
from clusterkit.runtime.core.store import paused_queues
from clusterkit.runtime.core.store.replication import wait_for_replicas
from clusterkit.runtime.errors import BadInputError, ClusterUnreachableError
from clusterkit.runtime.monitor.queues.pausing import obstacle, result, save, sync_pauses
from clusterkit.runtime.util.suggest import did_you_mean
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.runtime.contract.actions import Result
lazy from clusterkit.runtime.contract.pauses import Pause
lazy from clusterkit.runtime.contract.replies import PauseState

#: Seconds that the worker nodes have to confirm, unless the caller sets another limit.
TIMEOUT: Final = 60.0
_POLL_INTERVAL: Final = 0.3


@dataclass(frozen=True)
class NodeState:
    """A worker node's state after a queue was paused or resumed.

    ``problem`` says why the node has not confirmed the change, or is empty if it has.
    """

    node: str
    problem: str
    running: int = 0
    """The number of the paused queue's tasks that are still running."""
    kept: int = 0
    """The number of prefetched messages that the node could not republish, and holds unacknowledged."""


@dataclass(frozen=True)
class Outcome:
    """The result of pausing or resuming a queue. After a resume, ``pause`` is the pause that ended."""

    queue: str
    paused: bool
    changed: bool
    pause: Pause | None
    nodes: tuple[NodeState, ...]

    def result(self) -> Result:
        """Return this outcome as the pages and the audit log have it."""
        problems = {node.node: node.problem for node in self.nodes}
        return result(self.queue, self.pause, problems, paused=self.paused, changed=self.changed)

    def raise_if_unconfirmed(self, cluster: Cluster) -> None:
        """Raise `ClusterUnhealthyError` if any worker node has not confirmed the queue's pause or resume."""
        lines = [f"{node.node} {node.problem}" for node in self.nodes if node.problem]
        if lines:
            state, effect = ("paused", "may still") if self.paused else ("resumed", "may not")
            summary = f"queue {self.queue} is {state}, but these worker nodes {effect} start its tasks:"
            raise ClusterUnhealthyError(
                "\n  ".join([summary, *lines]),
                next_step=f"check the nodes with {cluster.command('status')}, then repeat this command",
            )


def pause(
    cluster: Cluster, queue: str, reason: str, report: Callable[[str], None], timeout: float = TIMEOUT
) -> Outcome:
    """Pause ``queue``, and wait up to ``timeout`` seconds for the workers to stop taking tasks from it.

    Pausing an already paused queue does not change the recorded reason, operator or time.

    Raises:
        BadInputError: the queue is not in the inventory, or ``reason`` is empty.
        PreflightError: the cluster uses `celery_settings: stock`, which does not support pausing.
        ClusterUnreachableError: the result store or the broker does not answer.
    """
    _check(cluster, queue)
    if cluster.stock:
        raise PreflightError(
            "a queue cannot be paused with `celery_settings: stock`",
            next_step=f"remove that key from the inventory, and run {cluster.command('up')}",
        )
    app = session.operator_app(cluster)
    with _store(cluster, app) as store:
        changed = save(store, queue, audit.person(), reason)
        found = paused_queues.read(store, [queue]).get(queue)
    nodes = _wait(cluster, app, queue, report, timeout, paused=True)
    return Outcome(queue, paused=True, changed=changed, pause=found, nodes=nodes)


def resume(cluster: Cluster, queue: str, report: Callable[[str], None], timeout: float = TIMEOUT) -> Outcome:
    """Resume ``queue``, and wait up to ``timeout`` seconds until its worker nodes consume it.

    Raises:
        BadInputError: the queue is neither paused nor in the inventory.
        ClusterUnreachableError: the result store or the broker does not answer.
    """
    app = session.operator_app(cluster)
    with _store(cluster, app) as store:
        found = paused_queues.read(store, [queue]).get(queue)
        if found is None:  # a pause outlives the queue's removal from the inventory
            _check(cluster, queue)
        store.delete(pauses.PREFIX + queue)
    nodes = _wait(cluster, app, queue, report, timeout, paused=False)
    return Outcome(queue, paused=False, changed=found is not None, pause=found, nodes=nodes)


def _check(cluster: Cluster, queue: str) -> None:
    if queue not in cluster.queues:
        hint = did_you_mean(queue, list(cluster.queues), otherwise="Its queues")
        raise BadInputError(
            f"cluster {cluster.name!r} has no task queue {queue!r}. {hint}",
            next_step=f"{cluster.command('status')} lists the queues",
        )


@contextlib.contextmanager
def _store(cluster: Cluster, app: Celery) -> Iterator[Any]:
    """Yield a result store client, then wait until a replica has its writes, so they survive a failover."""
    try:
        yield app.backend.client
        wait_for_replicas(app.backend.client, existing.confirming_replicas(cluster))
    except RedisError as error:
        raise ClusterUnreachableError(
            f"cannot confirm that the queue's new state (paused or resumed) was saved in the result store:"
            f" {error}",
            next_step=f"check {cluster.command('status')}, then run this command again",
        ) from error


def _wait(  # noqa: PLR0913 - the arguments of both commands
    cluster: Cluster, app: Celery, queue: str, report: Callable[[str], None], timeout: float, *, paused: bool
) -> tuple[NodeState, ...]:
    start = time.monotonic()
    #: Celery node name -> its latest reply. A node that has confirmed may be too busy to reply again.
    replies: dict[str, PauseState] = {}
    while True:
        try:
            listening = listeners(cluster)
            # A solo node replies only between tasks, so wait longer each time.
            waited, count = time.monotonic() - start, max(len(listening), len(cluster.expected_nodes()))
            replies |= sync_pauses(app, count or 1, min(waited, timeout - waited))
        except (OperationalError, OSError, ClusterUnreachableError) as error:
            raise ClusterUnreachableError(
                f"cannot ask the worker nodes whether they have {'paused' if paused else 'resumed'} queue"
                f" {queue} (the request is saved, and nodes normally apply it within 10 s): {error}",
                next_step=f"check {cluster.command('status')}, then run this command again",
            ) from error
        expected = {name for name, node in cluster.expected_nodes(listening) if queue in node.queues}
        # Both workers of a node listen during a release. Any other node may have added the queue.
        names = {name for name in (*listening, *replies) if logical(name) in expected}
        names |= expected - set(map(logical, names))
        names |= {name for name, reply in replies.items() if queue in reply.get("queues", ())}
        nodes = tuple(_state(name, replies.get(name), queue, paused=paused) for name in sorted(names))
        pending = [node for node in nodes if node.problem and "error" not in replies.get(node.node, {})]
        if not pending or time.monotonic() - start >= timeout:
            return nodes
        report(f"waiting for {', '.join(node.node for node in pending)}")
        time.sleep(_POLL_INTERVAL)
        # Discard the replies of pending nodes: such a node may have exited since it replied.
        replies = {
            name: reply for name, reply in replies.items() if all(name != node.node for node in pending)
        }


def _state(node: str, reply: PauseState | None, queue: str, *, paused: bool) -> NodeState:
    if reply is None:
        return NodeState(node, "does not answer: it is stopped, hung, or busy with a task on the solo pool")
    running, kept = reply.get("running", {}).get(queue, 0), reply.get("kept", {}).get(queue, 0)
    return NodeState(node, obstacle(reply, queue, paused=paused), running, kept)
