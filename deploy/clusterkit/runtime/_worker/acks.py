"""Acknowledgements of a worker, sent together: one write for all tasks that ended in one go.

Nothing is acknowledged before its task has ended; it is only sent a turn of the main process's loop later.
Tasks may end in threads and greenlets; the turn of a loop, or a greenlet, sends for all of them.
Where all earlier deliveries are settled, one frame acknowledges all (`multiple`), which is one command of a
quorum queue instead of many. What is lost with a connection before it was sent is delivered again.
"""

from __future__ import annotations

import inspect
import struct
from collections import deque
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

#: AMQP 0-9-1: a method frame with basic.ack: type, channel, size, class, method, tag, multiple, end.
_FRAME: Final = struct.Struct(">BHIHHQBB")
_METHOD, _SIZE, _BASIC, _ACK, _END = 1, 13, 60, 80, 0xCE


class Acks:
    """What is to be acknowledged on a worker's channel.

    ``call_soon`` has a function called once the tasks that are about to end have ended.
    """

    def __init__(self, call_soon: Callable[[Callable[[], None]], Any]) -> None:
        self._call_soon = call_soon
        self._begin(None)

    def _begin(self, channel: Any) -> None:
        self._channel = channel
        #: Delivery tag -> message, of all that are not known to be settled; the broker counts from 1.
        self._open: dict[int, Any] = {}
        self._last: int = 0
        #: Up to the one before this all are settled.
        self._first = 1
        #: Whether each tag up to the last was seen: without that, no frame may speak for several.
        self._complete = True
        #: Messages to acknowledge; a thread may still add one of the channel before.
        self._done: deque[Any] = deque()
        self._planned = False
        self._lock = channel and _writers_lock(channel)

    def seen(self, message: Any) -> None:
        """Note that ``message`` was delivered; to be told of each, in the order of their arrival."""
        if message.channel is not self._channel:
            self._begin(message.channel)
        tag: int = message.delivery_tag
        if tag != self._last + 1:
            self._complete = False
        # In this order: what is not there counts as settled up to the last.
        self._open[tag] = message
        self._last = tag

    def add(self, message: Any) -> bool:
        """Acknowledge ``message`` in a moment; False if it is not one of this channel's."""
        if message.channel is not self._channel or message.acknowledged:
            return False
        # In this order: `_frames` takes the state first.
        self._done.append(message)
        message._state = "ACK"  # noqa: SLF001 - kombu's, which would send it itself
        if not self._planned:
            self._planned = True
            self._call_soon(self.flush)
        return True

    def flush(self) -> None:
        """Send what there is.

        Raises:
            OSError, amqp.exceptions.ConnectionError: the connection is lost; what was not sent comes again.
        """
        self._planned = False
        connection = self._channel and self._channel.connection
        if connection is None or not connection.connected:  # closed: the loop is about to notice
            return
        with self._lock:
            frames = self._frames()
            if frames:
                connection.transport.write(b"".join(frames))
                connection.bytes_sent += len(frames)  # frames, despite its name: heartbeats go by it

    def _frames(self) -> list[bytes]:
        """Return what acknowledges all that is done; to be written before others are made."""
        settled = self._settled()
        done = sorted(self._take())
        for tag in done:  # one that stays open for long must not keep the others in memory
            self._open.pop(tag, None)
        together = [tag for tag in done if tag <= settled] if self._complete else []
        frames = [self._frame(together[-1], multiple=True)] if together else []
        return frames + [self._frame(tag, multiple=False) for tag in done[len(together) :]]

    def _settled(self) -> int:
        """Return the tag up to which every message is acknowledged, about to be, or was given back."""
        while self._first <= self._last:
            message = self._open.get(self._first)
            if message is not None and not message.acknowledged:
                break
            self._open.pop(self._first, None)
            self._first += 1
        return self._first - 1

    def _take(self) -> Iterator[int]:
        """Yield the tags of what is done, and forget it."""
        while self._done:
            message = self._done.popleft()
            if message.channel is self._channel:
                yield message.delivery_tag

    def _frame(self, tag: int, *, multiple: bool) -> bytes:
        return _FRAME.pack(_METHOD, self._channel.channel_id, _SIZE, _BASIC, _ACK, tag, multiple, _END)


def _writers_lock(channel: Any) -> Any:
    """Return the lock that py-amqp holds while it writes to the connection of ``channel``.

    Greenlets write whenever they like, and a write may take several turns. py-amqp has no other way to it.
    """
    return inspect.getclosurevars(channel.connection.frame_writer).nonlocals["buffer_lock"]
