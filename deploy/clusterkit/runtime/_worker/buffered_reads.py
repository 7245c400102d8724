"""Reading of messages in larger pieces.

py-amqp asks the system for each part of each frame (three calls and more a frame, three frames a message),
and kombu reads one message in each turn of the loop, which costs a poll and the pool's registrations. A loop
of greenlets has its own turn for each message, too.
"""

from __future__ import annotations

import errno
import time
from typing import TYPE_CHECKING, Any, Final

from amqp.exceptions import RecoverableConnectionError

if TYPE_CHECKING:
    from kombu import Connection

#: Bytes asked for at once; what is left of it is copied with each frame, so that more is not better.
PIECE: Final = 8_192
#: Frames in one turn of the loop, three a message: results of the pool and heartbeats want their turn too.
FRAMES: Final = 192
#: Seconds that a turn of a loop of greenlets takes in messages: their tasks begin after it.
TURN: Final = 0.01
#: Bytes of a frame around its payload: type, channel, size, and the end.
_AROUND: Final = 8


def read_ahead(connection: Connection) -> None:
    """Have ``connection``, which a loop reads, read in large pieces and several messages in a turn."""
    transport = connection.connection.transport
    receive = transport._quick_recv  # noqa: SLF001 - py-amqp has no setting; it keeps what is too much
    transport._quick_recv = lambda size: receive(max(size, PIECE))  # noqa: SLF001
    connection.transport.on_readable = read
    connection.transport.drain_events = _drain


def read(connection: Any, loop: Any) -> None:
    """Take the messages that are there, and come again when there are more than fit into a turn.

    The loop calls it when there is something to read. Who has waited for an answer has it called, too: what
    came with that is here already, and no reason for the loop.
    """
    if not connection.connected:
        raise RecoverableConnectionError("the connection was closed")
    try:
        for _ in range(FRAMES):
            # Without a timeout nothing is asked of the system for a frame that is here already.
            connection.blocking_read(None if _is_here(connection.transport) else 0)
    except TimeoutError:
        return
    except OSError as error:
        if error.errno in {errno.EAGAIN, errno.EINTR}:
            return
        raise
    loop.call_soon(read, connection, loop)


def _is_here(transport: Any) -> bool:
    """Whether the whole of the next frame was read."""
    read = transport._read_buffer  # noqa: SLF001
    return len(read) >= _AROUND and len(read) >= _AROUND + int.from_bytes(read[3:7], "big")


def _drain(connection: Any, timeout: float | None = None) -> None:
    """Wait for a message, and take those that came with it: what a loop of greenlets calls in each turn."""
    connection.drain_events(timeout)
    end = time.monotonic() + TURN
    while connection.connected and _is_here(connection.transport) and time.monotonic() < end:
        connection.blocking_read()
