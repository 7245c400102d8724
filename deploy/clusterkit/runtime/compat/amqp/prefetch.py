"""A task consumer that can change its prefetch count while consuming from quorum queues.

`TaskConsumer` also replaces a consumer that RabbitMQ 4.3 has cancelled because one message exceeded the
consumer timeout. Only that message is requeued, whereas Celery 5.7 would reconnect and rerun all running
tasks.

A quorum queue's consumer cannot change its count, so this class adds and cancels consumers, whose counts add
up. Replacing the consumer would leave the worker with up to twice its count, and restarting it with the same
tag makes RabbitMQ 3.10.8 close the connection.
"""

from __future__ import annotations

import functools
import sys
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
    """A kombu consumer whose prefetch count can change while it consumes from quorum queues.

    RabbitMQ fixes an AMQP consumer's prefetch count when that consumer starts. This class therefore runs
    several AMQP consumers per queue, and adds or cancels some to change the sum of their counts. That sum
    includes the unacknowledged messages of cancelled consumers.
    """

    #: The AMQP consumers that the channel may have; each queue gets one in any case. The broker closes the
    #: connection of a channel that exceeds its limit.
    max_consumers = sys.maxsize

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
        """Handle the broker's cancellation of the AMQP consumer ``tag``: mark the consumer for replacement.

        The usual cause is a message that stayed unacknowledged beyond RabbitMQ's consumer timeout. This may
        be reported several times for one consumer. If the cause is a deleted queue, starting the replacement
        fails and the worker reconnects.
        """
        self._watch(tag)
        self.channel.callbacks[tag] = functools.partial(self._resumed, tag)
        for queue, first in self._active_tags.items():
            if self._live.setdefault(queue, {first: self.first_prefetch}).pop(tag, None):
                self._cancelled.setdefault(queue, set()).add(tag)
                self.fits = False
                logger.warning(
                    "The broker cancelled a consumer of queue %s: either a task exceeded the consumer timeout"
                    " and was requeued, or the queue was deleted",
                    queue,
                )
        self.on_stopped(tag)

    def _resumed(self, tag: str, message: Message) -> None:
        """Handle a ``message`` that arrives after the broker announced that it cancelled consumer ``tag``.

        The message is processed as usual. The consumer is evidently active again, so cancel it explicitly.
        """
        self.channel.callbacks[tag] = self._receive_callback
        self.channel.basic_cancel(tag, nowait=True)
        self._receive_callback(message)

    def fit(self, prefetch: int, held: Mapping[str, int]) -> None:
        """Set each queue's prefetch count to ``prefetch``, or to zero if the queue is paused.

        ``held`` is the number of unacknowledged messages per consumer tag. The change may have to wait until
        some of them are acknowledged. In that case ``self.fits`` is False, and the caller should retry later.

        Call this only from the thread or greenlet that reads the broker connection.
        """
        stopped = self.paused | self.suspended
        wanted = {queue: 0 if queue in stopped else prefetch for queue in self._active_tags}
        queues = [self._fit(queue, count, held) for queue, count in wanted.items()]
        self.fits = all(queues)
        self.first_prefetch, self._fitted = prefetch, True

    def suspend(self, queues: set[str]) -> None:
        """Set which queues an operator has paused. Any queue that is not in ``queues`` counts as resumed.

        Deliveries from the paused queues stop only at the next call of `fit`. Call both methods only from the
        thread or greenlet that reads the broker connection.
        """
        self.suspended, self.fits = queues, False
        self.consume()  # the queues that were suspended from the start

    def queue_of(self, tag: str | None) -> str | None:
        """Return the name of the queue that the AMQP consumer ``tag`` reads, or None for an unknown tag.

        A cancelled consumer's tag stays known at least while the consumer has unacknowledged messages.
        """
        for queue, first in self._active_tags.items():
            if tag == first or tag in self._live.get(queue, ()) or tag in self._cancelled.get(queue, ()):
                return str(queue)
        return None

    def consumers_of(self, queue: str, held: Mapping[str, int]) -> int:
        """Return an upper bound on the number of AMQP consumers that this worker has on ``queue``.

        The number includes cancelled consumers that may still have unacknowledged messages, because RabbitMQ
        (3.10 and 4.2) counts those too. ``held`` is the number of unacknowledged messages per consumer tag.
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
        room = max(self.max_consumers // len(self._queues), 1)
        if len(live) >= room and sum(live.values()) == prefetch:
            return True
        while live and sum(live.values()) + left > prefetch:
            tag, _ = live.popitem()  # the newest
            self.channel.basic_cancel(tag)
            cancelled.add(tag)
            left += held.get(tag, 0)
        spare = prefetch - sum(live.values()) - left
        if spare > 0 and len(live) + 1 >= room:
            # No further consumer could add to the last one, so it gets the whole rest at once. Until the
            # messages of cancelled consumers are acknowledged, the worker holds that many more.
            while len(live) >= room:
                tag, _ = live.popitem()
                self.channel.basic_cancel(tag)
                cancelled.add(tag)
            spare = prefetch - sum(live.values())
        if spare > 0:
            # A new tag: RabbitMQ 3.10 closes the connection if one with unacknowledged messages is reused.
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
