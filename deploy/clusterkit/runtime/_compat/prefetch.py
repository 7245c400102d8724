"""A task consumer that can change its prefetch count while consuming from quorum queues.

On a quorum queue, each AMQP consumer has a fixed prefetch count. To raise the total, `TaskConsumer` adds an
AMQP consumer. To lower the total, `TaskConsumer` cancels AMQP consumers. Their unacknowledged messages still
count towards the total. `TaskConsumer` never reuses a consumer tag: RabbitMQ 3.10 closes the connection if
that tag has unacknowledged messages.

RabbitMQ 4.3 cancels a consumer that exceeds the consumer timeout, and requeues only the overdue message.
`TaskConsumer` then starts a replacement consumer. Celery 5.7 would reconnect and rerun all running tasks.
"""

from __future__ import annotations

import functools
import time
from typing import TYPE_CHECKING, Any, Final

import kombu
from amqp import spec
from kombu.log import get_logger

if TYPE_CHECKING:
    import logging
    from collections.abc import Callable, Mapping

    from amqp import Message

logger: logging.Logger = get_logger(__name__)

#: Seconds allowed for the broker to process a cancelled consumer's last acknowledgement.
_SETTLE_TIME: Final = 0.5


class TaskConsumer(kombu.Consumer):
    """A kombu consumer that changes its prefetch count by adding or cancelling AMQP consumers."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        #: The prefetch count of each queue's first consumer.
        self.first_prefetch = 0
        self._fitted = False
        #: Whether the effective prefetch count is the requested one.
        self.fits = True
        #: Queues whose prefetch count `fit` sets to zero.
        self.paused: set[str] = set()
        #: Like `paused`, but an operator has paused these queues. `consume` skips them too.
        self.suspended: set[str] = set()
        #: Called with the tag of a consumer that the broker has stopped.
        self.on_stopped: Callable[[str], None] = lambda _: None
        #: queue -> tag -> prefetch count of the active consumers; empty until the first change.
        self._live: dict[str, dict[str, int]] = {}
        #: queue -> tags of cancelled consumers that may still hold messages.
        self._cancelled: dict[str, set[str]] = {}
        #: queue -> when each of its recently cancelled consumers was first seen to hold no message.
        self._drained: dict[str, list[float]] = {}
        super().__init__(*args, **kwargs)

    def _basic_consume(self, queue: Any, *args: Any, **kwargs: Any) -> str:
        if queue.name in self.suspended:
            return ""
        if self._fitted and queue.name not in self._active_tags:
            # A new consumer inherits the last basic.qos, which `fit` set for another consumer.
            self.channel.basic_qos(0, self.first_prefetch, False)  # noqa: FBT003 - amqp's signature
        tag: str = super()._basic_consume(queue, *args, **kwargs)
        self._watch(tag)
        return tag

    def _watch(self, tag: str) -> None:
        getattr(self.channel, "cancel_callbacks", {})[tag] = self._stopped

    def _stopped(self, tag: str) -> None:
        """Record that the broker has cancelled the AMQP consumer ``tag``, so that `fit` replaces it.

        The broker cancels a consumer when a message exceeds the consumer timeout, which can happen repeatedly
        for one tag. It also does so when the queue is deleted; `fit` then fails and the worker reconnects.
        """
        self._watch(tag)
        self.channel.callbacks[tag] = functools.partial(self._resumed, tag)
        for queue, first in self._active_tags.items():
            if self._live.setdefault(queue, {first: self.first_prefetch}).pop(tag, None):
                self._cancelled.setdefault(queue, set()).add(tag)
                self.fits = False
                logger.warning(
                    "The broker requeued a task of queue %s that exceeded the consumer timeout",
                    queue,
                )
        self.on_stopped(tag)

    def _resumed(self, tag: str, message: Message) -> None:
        """Process a message for a consumer that the broker had cancelled. Send basic.cancel for ``tag``."""
        self.channel.callbacks[tag] = self._receive_callback
        self.channel.basic_cancel(tag, nowait=True)
        self._receive_callback(message)

    def fit(self, prefetch: int, held: Mapping[str, int]) -> None:
        """Set each queue's prefetch count to ``prefetch``. Call this only from the connection's loop.

        ``held`` is the number of unacknowledged messages per consumer tag. If those messages prevent the
        change, ``self.fits`` is False afterwards, and the caller should try again later.
        """
        stopped = self.paused | self.suspended
        wanted = {queue: 0 if queue in stopped else prefetch for queue in self._active_tags}
        queues = [self._fit(queue, count, held) for queue, count in wanted.items()]
        self.fits = all(queues)
        self.first_prefetch, self._fitted = prefetch, True

    def suspend(self, queues: set[str]) -> None:
        """Mark ``queues`` as paused by an operator, and all other queues as resumed.

        Call this only from the connection's loop. Then call `fit`, which applies the change to the consumers.
        """
        self.suspended, self.fits = queues, False
        self.consume()  # the queues that were suspended from the start

    def queue_of(self, tag: str | None) -> str | None:
        """Return the queue of the AMQP consumer ``tag``, or None if that consumer was cancelled long ago."""
        for queue, first in self._active_tags.items():
            if tag == first or tag in self._live.get(queue, ()) or tag in self._cancelled.get(queue, ()):
                return str(queue)
        return None

    def consumers_of(self, queue: str, held: Mapping[str, int]) -> int:
        """Return at most how many of the consumers that RabbitMQ reports for ``queue`` are this worker's.

        RabbitMQ (3.10 and 4.2) counts a cancelled consumer as long as it has unacknowledged messages.
        ``held`` is the number of unacknowledged messages per consumer tag.
        """
        live = len(self._live[queue]) if queue in self._live else int(queue in self._active_tags)
        return live + len(self._prune(queue, held)) + len(self._drained[queue])

    def _prune(self, queue: str, held: Mapping[str, int]) -> set[str]:
        before, now = self._cancelled.get(queue, set()), time.monotonic()
        cancelled = self._cancelled[queue] = {
            tag for tag in before if held.get(tag) or tag in self.channel.callbacks
        }
        recent = [since for since in self._drained.get(queue, ()) if now - since < _SETTLE_TIME]
        self._drained[queue] = recent + [now] * len(before - cancelled)
        return cancelled

    def _fit(self, queue: str, prefetch: int, held: Mapping[str, int]) -> bool:
        live = self._live.setdefault(queue, {self._active_tags[queue]: self.first_prefetch})
        cancelled = self._prune(queue, held)  # now: the broker may stop a consumer while another is cancelled
        left = sum(held.get(tag, 0) for tag in cancelled)
        while live and sum(live.values()) + left > prefetch:
            tag, _ = live.popitem()  # the newest
            self.channel.basic_cancel(tag)
            cancelled.add(tag)
            left += held.get(tag, 0)
        spare = prefetch - sum(live.values()) - left
        if spare > 0:
            tag = f"{self.tag_prefix}{next(self._tags)}"
            live[tag] = spare
            # Unlike `basic_qos`, this does not stop the worker until the broker replies.
            self.channel.send_method(spec.Basic.Qos, "lBb", (0, spare, False))
            self._queues[queue].consume(tag, self._receive_callback, no_ack=self.no_ack, nowait=True)
            self._watch(tag)
        return sum(live.values()) == prefetch

    def cancel(self) -> None:
        """Stop consuming, without requeueing delivered messages."""
        for queue in tuple(self._live):
            self._cancel_extra_consumers(queue)
        super().cancel()

    def cancel_by_queue(self, queue: Any) -> None:
        """Stop consuming from one queue."""
        self._cancel_extra_consumers(getattr(queue, "name", queue))
        super().cancel_by_queue(queue)

    def _cancel_extra_consumers(self, queue: str) -> None:
        self.paused.discard(queue)
        for tag in {*self._live.pop(queue, {}), *self._cancelled.pop(queue, ())}:
            if tag != self._active_tags.get(queue):
                self.channel.basic_cancel(tag)
