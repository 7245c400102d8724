"""Move messages to another queue or cluster.

Each message is acknowledged after the broker confirms its copy. Killing the process can therefore duplicate a
message, but cannot lose one.
"""

import contextlib
import functools
import math
import time
from collections import Counter
from datetime import UTC, datetime
from typing import Any, Final
lazy from collections.abc import Callable, Iterable

from kombu.transport.native_delayed_delivery import level_name

from clusterkit.ops.config.topology import DELAY_BITS, EXCHANGE
from clusterkit.ops.queues.transport import Message, Publisher, Reader, connected, interruptible
from clusterkit.ops.remote import session
from clusterkit.ops.remote.management import STATS_DELAY
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.contract.headers import TURN
from clusterkit.runtime.contract.queues import DELAY, DELAY_PREFIX
from clusterkit.runtime.contract.x_death import DEAD_LETTERS, NOTIFICATIONS
from clusterkit.runtime.errors import BadInputError, InterruptedByUserError, WaitTimeoutError
lazy from clusterkit.ops.inventory.model import Cluster

_PREFETCH: Final = 500
#: Seconds without a delivery before checking whether the queue is empty.
_IDLE_TIMEOUT: Final = 1.0
#: Seconds within which even a busy broker updates its message counts.
STATS_TIMEOUT: Final = 60.0
#: Delay queue -> level, in the order in which a message passes through them.
LEVELS: Final = {level_name(level): level for level in reversed(range(DELAY_BITS))}


def empty(  # noqa: PLR0913 - an option by name
    cluster: Cluster,
    queue: str,
    target: Cluster,
    route: Callable[[Message], tuple[str, int]],
    report: Callable[[str], None],
    *,
    only_present: bool = False,
) -> int:
    """Move all messages of ``queue`` to the cluster ``target``, and return their number.

    ``route`` returns the new queue of a message, and its delay in seconds. With ``only_present``, later
    arrivals stay, because they may be the copies.

    Raises:
        ClusterUnreachableError, PublishTimeoutError: a connection was lost, or a message was not confirmed.
        InterruptedByUserError: Ctrl-C was pressed; the remaining messages are still in ``queue``.
    """
    moved = 0
    with (
        connected(target) as publishing,
        connected(cluster) as reading,  # closing it also removes the reader's consumer
        Reader(reading, queue, window=_PREFETCH) as reader,
        interruptible() as interrupted,
    ):
        publisher = Publisher(publishing, target)
        while (message := reader.next(_IDLE_TIMEOUT)) or reader.left():
            if interrupted():
                raise InterruptedByUserError(
                    f"interrupted: moved {moved} messages; the rest are still in queue {queue}",
                    next_step="run the same command to resume",
                )
            if message:
                to, delay = route(message)
                copy = message if to in {DEAD_LETTERS, NOTIFICATIONS} else message.without_deaths()
                publisher.move(copy, to, functools.partial(reader.remove, message), delay=delay)
                moved += 1
                report(f"{queue}: {moved} of {max(reader.ready, moved)} messages moved")
            if only_present and moved >= reader.ready:
                break
    return moved


class Shovel:
    """Moves all messages to a new cluster. The old cluster must have no producers or consumers left.

    ``waiting`` and ``delayed`` count the moved messages by destination queue.
    """

    def __init__(self, old: Cluster, new: Cluster, report: Callable[[str], None]) -> None:
        self._old, self._new, self._report = old, new, report
        #: Routing key -> queue. The key of a removed queue maps to the queue that replaced it.
        self._routes: dict[str, str] = {}
        self.waiting: Counter[str] = Counter()
        self.delayed: Counter[str] = Counter()

    def run(self) -> None:
        """Move messages until the old broker has none.

        Raises:
            WaitTimeoutError: some messages cannot be read, for example because another consumer holds them.
            BadInputError: a delayed task is for a queue that the new cluster does not have.
            ClusterkitError: see `empty`.
        """
        broker = session.administrator(self._old)
        self._routes = routes(broker.declared()["bindings"])
        queues = broker.queues()
        wanted = (*LEVELS, *self._new.queues, DEAD_LETTERS, NOTIFICATIONS, FAILED)
        names = [name for name in wanted if name in queues]
        # The due queues cannot be read. They forward their tasks when the task queues have room.
        watched = [name for name in queues if name in names or name.startswith(DELAY_PREFIX)]
        self._empty(names)
        moved_at = time.monotonic()
        # A message in transit between two queues shows up only in the broker's counts.
        while True:
            self._report("waiting for the broker to update its message counts")
            time.sleep(STATS_DELAY)
            queues = broker.queues()
            left = [name for name in watched if queues[name].messages or not queues[name].counted]
            if self._empty(names):
                moved_at = time.monotonic()
            elif not left:
                return
            elif time.monotonic() - moved_at > STATS_TIMEOUT:
                raise WaitTimeoutError(
                    f"cannot read the remaining messages in {', '.join(left)} on the old cluster;"
                    " another consumer may be holding them unacknowledged. Stop all consumers"
                    " of those queues"
                )

    def _empty(self, queues: list[str]) -> int:
        with connected(self._old) as connection, connection.channel() as channel:
            non_empty = [
                queue for queue in queues if channel.queue_declare(queue, passive=True).message_count
            ]
        return sum(
            empty(self._old, queue, self._new, functools.partial(self._route, queue), self._report)
            for queue in non_empty
        )

    def _route(self, queue: str, message: Message) -> tuple[str, int]:
        delay = 0
        if queue in LEVELS:
            delay = seconds_left(message, LEVELS[queue], time.time())
            queue = self._queue_of(message)
        (self.delayed if delay else self.waiting)[queue] += 1
        return queue, delay

    def _queue_of(self, delayed: Message) -> str:
        name = DELAY.sub("", delayed.routing_key, count=1)
        queue = name if name in self._new.queues else self._routes.get(name, name)
        if queue not in self._new.queues:  # the broker would accept it, but could not route it when due
            raise BadInputError(
                f"a delayed task needs queue {queue!r}, which cluster {self._new.name!r} does not have:"
                f" add the queue to that cluster's inventory, then run {self._new.command('up')}"
            )
        return queue


def routes(bindings: Iterable[dict[str, Any]]) -> dict[str, str]:
    """Return routing key -> queue for the ``bindings`` of the task exchange."""
    return {
        binding["routing_key"]: binding["destination"]
        for binding in bindings
        if binding["source"] == EXCHANGE
    }


def seconds_left(message: Message, level: int, now: float) -> int:
    """Return the remaining delay, in seconds, of a message in Celery's delay queue number ``level``.

    The delay is computed from the `eta` header. Without that header (message protocol 1), the time already
    spent in this queue is unknown, so the task may run up to 2^``level`` seconds late, but never early.
    """
    if TURN in message.headers:  # delayed by a rate limit: the next worker delays it again
        return 0
    with contextlib.suppress(KeyError, TypeError, ValueError):
        eta = datetime.fromisoformat(message.headers["eta"])
        seconds = eta.replace(tzinfo=eta.tzinfo or UTC).timestamp() - now  # UTC, as for Celery's delays
        return min(max(math.ceil(seconds), 0), (1 << DELAY_BITS) - 1)
    bits = DELAY.match(message.routing_key)
    return int(bits[0].replace(".", "")[-level - 1 :], 2) if bits else 0
