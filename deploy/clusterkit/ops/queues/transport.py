"""Connect a command to the broker, to consume and publish raw AMQP messages.

with connected(cluster) as connection, Reader(connection, "celery.dead") as reader:
    for message in reader.messages(reader.ready):
        ...
        reader.remove(message)
"""

import contextlib
import signal
from typing import Final
lazy from collections.abc import Callable, Iterator

from amqp.exceptions import AMQPError
from celery import Celery
from kombu.exceptions import OperationalError
lazy from kombu import Connection

from clusterkit.ops.health.queue_problems import INTERNAL_QUEUES
from clusterkit.runtime import configure
from clusterkit.runtime.configuration import join, tolerate_unreadable_messages
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.contract.x_death import DEAD_LETTERS
from clusterkit.runtime.errors import BadInputError, ClusterUnreachableError
from clusterkit.runtime.monitor.queues.messages import Message, Publisher, Reader, SoleReader, check_queue
lazy from clusterkit.ops.inventory.model import Cluster

__all__ = [
    "Message",
    "Publisher",
    "Reader",
    "SoleReader",
    "check_destination",
    "check_queue",
    "connected",
    "interruptible",
]

#: Seconds to wait for a connection to one broker.
_CONNECT_TIMEOUT: Final = 5.0


@contextlib.contextmanager
def connected(cluster: Cluster) -> Iterator[Connection]:
    """Connect to the broker as the RabbitMQ user `operator`. The result store is not needed.

    Raises:
        NoClusterError: the cluster was never deployed from this machine.
        ClusterUnreachableError: no broker is responding, or the connection was lost.
    """
    tolerate_unreadable_messages()
    file = ClusterFile.load(cluster.operator_file)
    connection = join(configure(Celery("operator")), file).connection_for_write(
        connect_timeout=_CONNECT_TIMEOUT
    )
    status_command = cluster.command("status")
    try:
        connection.ensure_connection(
            max_retries=len(connection.alt) or 1,
            interval_start=0,
            reraise_as_library_errors=False,
        )
    except (OSError, OperationalError, AMQPError) as error:
        raise ClusterUnreachableError(
            f"the broker of cluster {cluster.name!r} is not responding: {error}", next_step=status_command
        ) from error
    try:
        yield connection
    except (OSError, AMQPError) as error:
        raise ClusterUnreachableError(
            f"lost the connection to the broker: {error or type(error).__name__};"
            " unacknowledged messages were requeued",
            next_step=f"check {status_command}, then run the same command again",
        ) from error
    finally:
        connection.collect()  # unlike close(), this does not wait for the broker


def check_destination(cluster: Cluster, queue: str) -> None:
    """Raise `BadInputError` if ``queue`` is internal to Celery or clusterkit: tasks would not run there."""
    if queue not in cluster.queues and (queue == DEAD_LETTERS or INTERNAL_QUEUES.match(queue)):
        raise BadInputError(
            f"cannot send tasks to queue {queue!r}: it is internal to Celery or clusterkit",
            next_step=f"choose a task queue: {', '.join(cluster.queues)}",
        )


@contextlib.contextmanager
def interruptible() -> Iterator[Callable[[], bool]]:
    """Defer Ctrl-C so that the caller can stop between messages. A second Ctrl-C interrupts immediately.

    Yields a function that returns whether Ctrl-C was pressed.
    """
    pressed = False

    def press(*_: object) -> None:
        nonlocal pressed
        if pressed:
            raise KeyboardInterrupt
        pressed = True

    before = signal.signal(signal.SIGINT, press)
    try:
        yield lambda: pressed
    finally:
        signal.signal(signal.SIGINT, before)
