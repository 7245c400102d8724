"""How many tasks wait in a worker node's queues, and how many consumers each has.

The node asks on the connection that its tasks arrive on, and takes the answer when it comes: whoever waits
for a broker that hangs does nothing else.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Any

from amqp import spec

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable


class Depths:
    """Asks the broker for a worker's ``consumer``."""

    def __init__(self, consumer: Any) -> None:
        self._consumer = consumer
        self._channel: Any = None
        #: Queue -> tasks that wait in it, as the broker said last.
        self.ready: dict[str, int] = {}
        #: Called with each answer: the queue, the tasks that wait in it, its consumers.
        self.listeners: list[Callable[[str, int, int], None]] = []

    def ask(self, queues: Iterable[str]) -> None:
        """Ask about ``queues``, and return at once."""
        channel = self._consumer.task_consumer.channel
        if channel is not self._channel:
            self._channel, self.ready = channel, {}
            # py-amqp has no other way to take an answer without waiting for it.
            channel._callbacks[spec.Queue.DeclareOk] = self._told  # noqa: SLF001
        with contextlib.suppress(*self._consumer.connection_errors):  # who reads it is told, too
            for queue in queues:
                # "Is it there?" That says how many are in it. The last but one: an answer is wanted.
                question: tuple[Any, ...] = (0, queue, True, False, False, False, False, {})
                channel.send_method(spec.Queue.Declare, "BsbbbbbF", question)

    def _told(self, queue: str, messages: int, consumers: int) -> None:
        self.ready[queue] = messages
        for listener in self.listeners:
            listener(queue, messages, consumers)
