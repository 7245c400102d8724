"""A consumer of tasks whose prefetch can change while it consumes from quorum queues.

There the prefetch belongs to each consumer, and is fixed when it begins. So a larger prefetch is one more
consumer, with the difference; a smaller one takes consumers away, and what they hold unacknowledged counts
until it is done. (Consuming again under the same tag would be simpler: RabbitMQ 4.0 allows it, 3.10 closes
the connection with an internal error while messages are unacknowledged.)

From RabbitMQ 4.3 the broker itself stops a consumer that holds a message for longer than the queue's consumer
timeout. It gives that message to others, and the rest is as it was: so another consumer takes its place, and
tasks that run go on. Celery 5.7 would connect anew, and run all of them again.
"""

from __future__ import annotations

import functools
import time
from typing import TYPE_CHECKING, Any, Final

import kombu
from kombu.log import get_logger

if TYPE_CHECKING:
    import logging
    from collections.abc import Callable, Mapping

    from amqp import Message

logger: logging.Logger = get_logger(__name__)

#: Seconds allowed for the broker to process a cancelled consumer's last acknowledgement.
_SETTLE_TIME: Final = 0.5


class TaskConsumer(kombu.Consumer):
    """kombu's consumer, with as many consumers of the broker's per queue as it takes."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        #: Messages that each queue's first consumer takes in advance.
        self.first_prefetch = 0
        #: Whether `fit` was called, and may have told the channel something else.
        self._fitted = False
        #: Whether the broker sends as many in advance as it should.
        self.fits = True
        #: Queues of which `fit` takes nothing.
        self.paused: set[str] = set()
        #: Called with the tag of a consumer that the broker has stopped.
        self.on_stopped: Callable[[str], None] = lambda _: None
        #: queue -> tag -> prefetch, of consumers the broker has now; empty until a size changed.
        self._live: dict[str, dict[str, int]] = {}
        #: queue -> tags of consumers that were taken away, and may hold messages still.
        self._gone: dict[str, set[str]] = {}
        #: queue -> when each of its recently cancelled consumers was first seen to hold no message.
        self._drained: dict[str, list[float]] = {}
        super().__init__(*args, **kwargs)

    def _basic_consume(self, queue: Any, *args: Any, **kwargs: Any) -> str:
        if self._fitted and queue.name not in self._active_tags:
            # A new consumer gets what the channel was told last, which was for another one.
            self.channel.basic_qos(0, self.first_prefetch, False)  # noqa: FBT003 - amqp's signature
        tag: str = super()._basic_consume(queue, *args, **kwargs)
        self._watch(tag)
        return tag

    def _watch(self, tag: str) -> None:
        """Have `_stopped` called when the broker stops a consumer; only py-amqp's channels tell of it."""
        getattr(self.channel, "cancel_callbacks", {})[tag] = self._stopped

    def _stopped(self, tag: str) -> None:
        """Put a consumer that the broker has stopped aside; `fit` begins another one.

        What it holds besides the late message stays with it, and may be late, too: then it is stopped again.
        (Was the queue deleted, the new one meets that, and the worker connects anew.)
        """
        self._watch(tag)
        self.channel.callbacks[tag] = functools.partial(self._resumed, tag)
        for queue, first in self._active_tags.items():
            if self._live.setdefault(queue, {first: self.first_prefetch}).pop(tag, None):
                self._gone.setdefault(queue, set()).add(tag)
                self.fits = False
                logger.warning(
                    "the broker took a task of queue %s back: it ran for longer than the consumer timeout",
                    queue,
                )
        self.on_stopped(tag)

    def _resumed(self, tag: str, message: Message) -> None:
        """Take a message of a consumer that was put aside, and end that: its late messages are settled."""
        self.channel.callbacks[tag] = self._receive_callback
        self.channel.basic_cancel(tag, nowait=True)
        self._receive_callback(message)

    def fit(self, prefetch: int, held: Mapping[str, int]) -> None:
        """Take up to ``prefetch`` messages in advance from each queue, and note in ``fits`` whether it is so.

        ``held`` is how many messages are unacknowledged by consumer tag. It does not fit yet while consumers
        that were taken away hold some: call it again. Only the loop that owns the connection may.
        """
        wanted = {queue: 0 if queue in self.paused else prefetch for queue in self._active_tags}
        queues = [self._fit(queue, most, held) for queue, most in wanted.items()]
        self.fits = all(queues)
        self.first_prefetch, self._fitted = prefetch, True

    def consumers_of(self, queue: str, held: Mapping[str, int]) -> int:
        """Return at most how many of the consumers that the broker counts for ``queue`` are this one's.

        RabbitMQ (3.10 and 4.2) counts a cancelled consumer until all its messages are settled. ``held`` is
        the number of unacknowledged messages by consumer tag.
        """
        live = len(self._live[queue]) if queue in self._live else int(queue in self._active_tags)
        return live + len(self._prune(queue, held)) + len(self._drained[queue])

    def _prune(self, queue: str, held: Mapping[str, int]) -> set[str]:
        """Return the cancelled consumers that hold messages, or that the broker stopped and may resume."""
        before, now = self._gone.get(queue, set()), time.monotonic()
        gone = self._gone[queue] = {tag for tag in before if held.get(tag) or tag in self.channel.callbacks}
        recent = [since for since in self._drained.get(queue, ()) if now - since < _SETTLE_TIME]
        self._drained[queue] = recent + [now] * len(before - gone)
        return gone

    def _fit(self, queue: str, prefetch: int, held: Mapping[str, int]) -> bool:
        live = self._live.setdefault(queue, {self._active_tags[queue]: self.first_prefetch})
        gone = self._prune(queue, held)  # now: the broker may stop a consumer while another is cancelled
        left = sum(held.get(tag, 0) for tag in gone)
        while live and sum(live.values()) + left > prefetch:
            tag, _ = live.popitem()  # the newest
            self.channel.basic_cancel(tag)
            gone.add(tag)
            left += held.get(tag, 0)
        room = prefetch - sum(live.values()) - left
        if room > 0:
            tag = f"{self.tag_prefix}{next(self._tags)}"
            live[tag] = room
            self.channel.basic_qos(0, room, False)  # noqa: FBT003 - amqp's signature
            self._queues[queue].consume(tag, self._receive_callback, no_ack=self.no_ack, nowait=True)
            self._watch(tag)
        return sum(live.values()) == prefetch

    def cancel(self) -> None:
        """Stop taking messages; what was delivered stays delivered."""
        for queue in tuple(self._live):
            self._cancel_more(queue)
        super().cancel()

    def cancel_by_queue(self, queue: Any) -> None:
        """Stop taking messages from one queue."""
        self._cancel_more(getattr(queue, "name", queue))
        super().cancel_by_queue(queue)

    def _cancel_more(self, queue: str) -> None:
        """Take away the consumers that kombu does not know of."""
        self.paused.discard(queue)
        for tag in {*self._live.pop(queue, {}), *self._gone.pop(queue, ())}:
            if tag != self._active_tags.get(queue):
                self.channel.basic_cancel(tag)
