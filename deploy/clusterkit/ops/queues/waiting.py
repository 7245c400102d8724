"""Find out what may be waiting for a worker, without reading a task queue or a delay queue.

Each read of a quorum queue uses up one of a message's deliveries, and marks it as redelivered. Those queues
are therefore only counted. Calls are visible in the workers, and among the failed tasks and dead letters.
"""

import json
import time
from collections import Counter
from typing import Any, Final

from amqp.exceptions import AMQPError
from kombu.exceptions import OperationalError

from clusterkit.ops.health.queue_problems import belongs_to_app
from clusterkit.ops.queues import dead_letters
from clusterkit.ops.queues.dump import INTERNAL_QUEUES
from clusterkit.ops.queues.transport import Message, check_queue, connected
from clusterkit.ops.remote import replies, session
from clusterkit.ops.remote.management import STATS_DELAY
from clusterkit.runtime.contract import calls
from clusterkit.runtime.contract.calls import Call
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.contract.queues import DELAY_PREFIX
from clusterkit.runtime.contract.replies import CALLS_COMMAND, HeldCalls
from clusterkit.runtime.contract.x_death import DEAD_LETTERS, NOTIFICATIONS
from clusterkit.runtime.core.store import rejections
from clusterkit.runtime.errors import ClusterUnreachableError
from clusterkit.runtime.monitor.queues.dead_message import DeadLetter
from clusterkit.runtime.util.plurals import counted
lazy from clusterkit.ops.inventory.model import Cluster

#: Seconds that a worker node has to list its calls. A rollback must not wait long for a node that hangs.
_REPLY_TIMEOUT: Final = 3.0


def unread(cluster: Cluster, *, confirm: bool) -> list[str]:
    """Describe each place that holds messages of unknown tasks, or through which some are passing.

    With ``confirm``, look again after 6 s before returning nothing, because RabbitMQ's statistics lag.

    Raises:
        ClusterkitError: the broker does not answer.
    """
    found = _in_queues(cluster)
    if confirm and not found:
        time.sleep(STATS_DELAY)
        found = _in_queues(cluster)
    return found


def _in_queues(cluster: Cluster) -> list[str]:
    found, delayed = [], 0
    with connected(cluster) as connection:
        for name, queue in sorted(session.monitor(cluster).queues().items()):
            # A queue that has left the inventory can still be moved to another.
            is_other = queue.type == "quorum" and not INTERNAL_QUEUES.fullmatch(name)
            is_for_tasks = name in cluster.queues or name.startswith(DELAY_PREFIX) or is_other
            if (
                not is_for_tasks
                or name in {FAILED, DEAD_LETTERS, NOTIFICATIONS}
                or belongs_to_app(cluster, queue)
            ):
                continue
            messages = max(queue.messages, check_queue(connection, name))
            if name.startswith(DELAY_PREFIX):
                delayed += messages
            elif messages or not queue.counted:
                contents = counted(messages, "message") if messages else "an unknown number of messages"
                found.append(f"queue {name} holds {contents}")
            elif queue.in_rate or queue.out_rate:
                found.append(f"queue {name} is receiving messages")
    return [*found, *([f"{counted(delayed, 'message is', 'messages are')} delayed"] if delayed else [])]


def in_workers(cluster: Cluster) -> Counter[Call]:
    """Count the calls that the worker nodes have prefetched, and the later steps of the tasks they hold.

    Nodes that do not answer, or whose release lacks the command, are left out.

    Raises:
        ClusterkitError: the broker does not answer.
    """
    nodes, app = replies.listeners(cluster), session.operator_app(cluster)
    options: dict[str, Any] = {"reply": True, "limit": len(nodes), "timeout": _REPLY_TIMEOUT}
    try:
        answers: Any = app.control.broadcast(CALLS_COMMAND, **options) if nodes else []
    except (OSError, OperationalError, AMQPError) as error:
        raise ClusterUnreachableError(
            f"cannot query the worker nodes: {error}", next_step=cluster.command("status")
        ) from error
    counts: Counter[Call] = Counter()
    reply: HeldCalls
    for reply in (reply for answer in answers for reply in answer.values()):
        for (task, positional, keywords), number in reply.get("calls", ()):
            counts[Call(task, positional, tuple(keywords))] += number
    return counts


def kept(cluster: Cluster, queue: str) -> Counter[Call]:
    """Count the calls in ``queue``, which has the failed tasks or the dead letters and no delivery limit.

    Raises:
        ClusterkitError: the queue cannot be read completely.
    """
    counts: Counter[Call] = Counter()
    with connected(cluster) as connection, dead_letters.sole_reader(cluster, connection, queue) as reader:
        for dead in map(DeadLetter.of, reader.messages(reader.ready)):
            counts.update(calls.of_message(dead.task, decoded(dead.message)))
    return counts


def decoded(message: Message) -> Any:
    """Return a JSON body, or None. Other serializers could run code on the control machine."""
    try:
        return json.loads(rejections.as_received(message).body)
    except ValueError, TypeError, RecursionError:
        return None
