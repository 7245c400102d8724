"""The recorder's queue in RabbitMQ, which drops its oldest events when it is full.

The history may have gaps, but must never cost a task anything. So this is a classic queue: a quorum queue's
events would share the write-ahead log that confirms tasks. A stream would show gaps exactly, but Amazon MQ
has no streams, and their replicas would need care whenever a broker joins or leaves.
"""

from __future__ import annotations

import contextlib
import time
import uuid
from collections import deque
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from amqp.exceptions import AccessRefused, NotFound

from clusterkit.runtime.contract import notices

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractContextManager, ExitStack
    from pathlib import Path

#: The exchange to which only workers and the kit's services may publish.
EVENTS: Final = "celeryev"
PREFETCH: Final = 200
#: The events of about 100,000 tasks.
MAX_BYTES: Final = 128 * 2**20
_MAX_MESSAGES: Final = 250_000
#: A backlog of this share of a limit may have touched the limit between two polls.
_NEARLY_FULL: Final = 0.8
#: Milliseconds after which the broker deletes the queue of a monitor that is gone.
_EXPIRES: Final = 86_400_000
#: Seconds of silence after which the node of a queue counts as down. A former queue is asked again later.
TIMEOUT, _FORMER_TIMEOUT = 30.0, 3.0


class _Poll(NamedTuple):
    """The queue's length at one time, and the totals that had been received by then."""

    at: float
    waiting: int
    messages: int
    size: int


def _declare(channel: Any, name: str) -> None:
    arguments = {
        "x-queue-type": "classic",
        "x-queue-mode": "lazy",  # before 3.12, RabbitMQ would keep the backlog in memory
        "x-overflow": "drop-head",
        "x-max-length": _MAX_MESSAGES,
        "x-max-length-bytes": MAX_BYTES,
        "x-expires": _EXPIRES,
    }
    channel.queue_declare(name, durable=True, auto_delete=False, arguments=arguments)


class Inbox:
    """Consumes events until ``stack`` closes. The file ``names`` lists the queue, then former ones.

    ``connect(timeout)`` opens a py-amqp connection.
    """

    def __init__(
        self, connect: Callable[[float], AbstractContextManager[Any]], names: Path, stack: ExitStack
    ) -> None:
        self._connect = connect
        self._file = names
        self._names = names.read_text(encoding="ascii").split() if names.exists() else []
        self._polls: deque[_Poll] = deque()
        self._count = self._size = 0
        #: The messages that the caller has yet to take.
        self.messages: deque[Any] = deque()
        is_there = self._names and self._reach(self._names[0], TIMEOUT)
        self._connection = connection = stack.enter_context(connect(TIMEOUT))
        if not is_there:
            name = f"{EVENTS}.{uuid.uuid4()}"
            with connection.channel() as channel:
                _declare(channel, name)
            self._save([name, *self._names])
        self.repair()
        self.channel = connection.channel()
        self.channel.auto_decode = False
        self.channel.basic_qos(0, PREFETCH, a_global=False)
        self.channel.basic_consume(self._names[0], callback=self._receive, exclusive=True)

    def _reach(self, name: str, timeout: float, *, delete: bool = False) -> bool:
        """Declare a queue, and maybe ``delete`` it. Return False if it is on a broker node that is down.

        If that node has crashed, RabbitMQ answers only after minutes, so this needs a connection of its own.
        """
        with self._connect(timeout) as connection:
            channel = connection.channel()
            try:
                _declare(channel, name)
                if delete:
                    channel.queue_delete(name)
            except (NotFound, OSError):  # a timeout, or a load balancer that closes a silent connection
                return False
            connection.close()
        return True

    def _save(self, names: list[str]) -> None:
        draft = self._file.with_suffix(".new")
        draft.write_text("\n".join(names), encoding="ascii")
        draft.replace(self._file)
        self._names = names

    def repair(self) -> None:
        """Bind the queue, and delete each former queue whose broker node is back."""
        with self._connection.channel() as channel:
            channel.exchange_declare(EVENTS, "topic", durable=True, auto_delete=False)
            channel.queue_bind(self._names[0], EVENTS, "#")
            # After an upgrade, only `cluster up` declares this exchange. The status says so.
            with contextlib.suppress(NotFound, AccessRefused):
                channel.queue_bind(self._names[0], notices.EXCHANGE, "#")
        for former in self._names[1:]:
            if self._reach(former, _FORMER_TIMEOUT, delete=True):
                self._save([name for name in self._names if name != former])

    def _receive(self, message: Any) -> None:
        self.messages.append(message)
        self._count += 1
        self._size += len(message.body)

    def poll(self) -> bool:
        """Add the delivered messages to `messages`. Return whether more are waiting."""
        now = time.time()
        waiting = self.channel.queue_declare(self._names[0], passive=True).message_count
        self._polls.append(_Poll(now, waiting, self._count, self._size))
        return bool(waiting)

    def progress(self) -> tuple[float, bool]:
        """Return the time of the last poll whose backlog has now arrived, or 0, and whether one was full.

        RabbitMQ reports neither a dropped message nor the queue's size in bytes over AMQP.
        """
        until = 0.0
        was_full = False
        is_empty = not self._polls[-1].waiting
        while self._polls:
            poll = self._polls[0]
            is_missing = self._count < poll.messages + poll.waiting
            if is_missing and not is_empty:
                break
            share = max(poll.waiting / _MAX_MESSAGES, (self._size - poll.size) / MAX_BYTES)
            was_full = was_full or share > _NEARLY_FULL
            until = self._polls.popleft().at
        return until, was_full
