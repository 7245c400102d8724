"""Moves messages to another queue or cluster. Each is removed when the broker has confirmed its copy.

Ended by force in between, the last ones are in both places; none is ever in neither.
"""

from __future__ import annotations

import contextlib
import functools
import math
import time
from collections import Counter
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final

from kombu.transport.native_delayed_delivery import level_name

from clusterkit.ops.config.topology import DELAY_BITS, EXCHANGE
from clusterkit.ops.queues.transport import Publisher, Reader, connected, interruptible
from clusterkit.ops.remote import queue_problems, session
from clusterkit.runtime._config.queues import DELAY
from clusterkit.runtime._config.x_death import DEAD_LETTERS, NOTICES
from clusterkit.runtime._worker.rates import TURN
from clusterkit.runtime.errors import BadInputError, InterruptedByUserError, WaitTimeoutError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.queues.transport import Message

#: Messages that are held at once.
_WINDOW: Final = 500
#: Seconds without a message after which a queue that says it is empty is.
_SILENCE: Final = 1.0
#: Seconds after which the broker has counted a queue's messages anew although it is busy.
COUNTED_LATE: Final = 60.0
#: The queues of delays with their levels, in the order in which a message passes them.
_LEVELS: Final = {level_name(level): level for level in reversed(range(DELAY_BITS))}


def empty(
    cluster: Cluster,
    queue: str,
    target: Cluster,
    publish: Callable[[Publisher, Message], None],
    report: Callable[[str], None],
) -> int:
    """Have ``publish`` put each message of ``queue`` somewhere in ``target``; return how many there were.

    Raises:
        ClusterUnreachableError, PublishTimeoutError: a broker went away, or did not take a message.
        InterruptedByUserError: Ctrl-C; the others are still in ``queue``.
    """
    moved = 0
    with (
        connected(target) as publishing,
        connected(cluster) as reading,  # whose end ends the reader as a consumer, too
        Reader(reading, queue, window=_WINDOW) as reader,
        interruptible() as interrupted,
    ):
        publisher = Publisher(publishing, target)
        while (message := reader.next(_SILENCE)) or reader.left():
            if interrupted():
                raise InterruptedByUserError(
                    f"{moved} messages were moved, the others are still in queue {queue}",
                    next_step="the same command goes on",
                )
            if message:
                publish(publisher, message)
                reader.remove(message)
                moved += 1
                report(f"{queue}: {moved} of {max(reader.ready, moved)} messages moved")
    return moved


class Shovel:
    """Moves all messages of a cluster that nobody publishes to or consumes from any more to another one.

    ``waiting`` and ``delayed`` count what was moved, by the queue that it is for.
    """

    def __init__(self, old: Cluster, new: Cluster, report: Callable[[str], None]) -> None:
        self._old, self._new, self._report = old, new, report
        #: Routing key -> queue. The key of a queue that was removed leads to the one that got its messages.
        self._routes: dict[str, str] = {}
        self.waiting: Counter[str] = Counter()
        self.delayed: Counter[str] = Counter()

    def run(self) -> None:
        """Move messages until the old broker has none.

        Raises:
            WaitTimeoutError: it keeps some that cannot be read, as another consumer holds them.
            BadInputError: a delayed task is for a queue that the new cluster does not have.
            ClusterkitError: as of ``empty``.
        """
        with session.administrator(self._old) as broker:
            self._routes = _routes(broker.declared()["bindings"])
            there = broker.queues()
            names = [name for name in (*_LEVELS, *self._new.queues, DEAD_LETTERS, NOTICES) if name in there]
            self._empty(names)
            moved_at = time.monotonic()
            # A message that is on its way from one queue to the next is in the broker's counts alone.
            while True:
                self._report("waiting until the broker has counted what is left")
                time.sleep(queue_problems.STATS_DELAY)
                there = broker.queues()
                left = [name for name in names if there[name].messages or not there[name].counted]
                if self._empty(names):
                    moved_at = time.monotonic()
                elif not left:
                    return
                elif time.monotonic() - moved_at > COUNTED_LATE:
                    raise WaitTimeoutError(f"the broker keeps messages in {', '.join(left)}")

    def _empty(self, queues: list[str]) -> int:
        with connected(self._old) as connection, connection.channel() as channel:
            filled = [queue for queue in queues if channel.queue_declare(queue, passive=True).message_count]
        return sum(
            empty(self._old, queue, self._new, functools.partial(self._publish, queue), self._report)
            for queue in filled
        )

    def _publish(self, queue: str, publisher: Publisher, message: Message) -> None:
        delay = 0
        if queue in _LEVELS:
            delay = seconds_left(message, _LEVELS[queue], time.time())
            queue = self._queue_of(message)
        is_dead = queue in {DEAD_LETTERS, NOTICES}
        publisher.publish(message if is_dead else message.without_deaths(), queue, delay=delay)
        (self.delayed if delay else self.waiting)[queue] += 1

    def _queue_of(self, delayed: Message) -> str:
        name = DELAY.sub("", delayed.routing_key, count=1)
        queue = name if name in self._new.queues else self._routes.get(name, name)
        if queue not in self._new.queues:  # the broker would take it, and find no way when it is due
            raise BadInputError(
                f"a delayed task is for queue {queue!r}: add that to the inventory of {self._new.name!r}"
            )
        return queue


def _routes(bindings: Iterable[dict[str, Any]]) -> dict[str, str]:
    return {one["routing_key"]: one["destination"] for one in bindings if one["source"] == EXCHANGE}


def seconds_left(message: Message, level: int, now: float) -> int:
    """Return for how many more seconds a message that is in the delay queue of ``level`` has to wait.

    The broker does not tell since when it has been there. So one that names no time, as of Celery's message
    protocol 1, waits there anew: up to 2^``level`` s too long, and never too short.
    """
    if TURN in message.headers:  # it waits for its rate, and the worker that gets it delays it again
        return 0
    with contextlib.suppress(KeyError, TypeError, ValueError):
        eta = datetime.fromisoformat(message.headers["eta"])
        seconds = eta.replace(tzinfo=eta.tzinfo or UTC).timestamp() - now  # UTC, as for Celery's delays
        return min(max(math.ceil(seconds), 0), (1 << DELAY_BITS) - 1)
    bits = DELAY.match(message.routing_key)
    return int(bits[0].replace(".", "")[-level - 1 :], 2) if bits else 0
