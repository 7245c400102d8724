"""Connects to the broker, and waits for it, within the time that the caller has.

kombu 5.7 gives each of the broker's nodes a time-out of its own, and py-amqp 5.4 begins anew with each frame
that comes: an error that was due after 15 s came after 19.
"""

from __future__ import annotations

import contextlib
import math
import time
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterator

    import kombu

#: Seconds that a wait has at least, for a time-out of 0 is none.
_LEAST = 0.01


def connect(connection: kombu.Connection, seconds: float | None) -> None:
    """Connect to the first of the broker's nodes that answers; ``seconds`` are for all of them together.

    Raises what the last of them did: not the library's own error, by which a broker that is down could not be
    told from one that refuses us.
    """
    give_up_at = None if seconds is None else time.monotonic() + seconds
    usual = connection.connect_timeout
    for others in reversed(range(len(connection.alt) or 1)):
        if give_up_at is not None:
            left = max(give_up_at - time.monotonic(), _LEAST)
            connection.connect_timeout = min(usual or left, left)
        try:
            connection.ensure_connection(max_retries=0, reraise_as_library_errors=False)
        except connection.recoverable_connection_errors:
            connection.maybe_switch_next()
            if not others or (give_up_at is not None and time.monotonic() >= give_up_at):
                raise
        else:
            return
        finally:
            connection.connect_timeout = usual


@contextlib.contextmanager
def until(
    connection: kombu.Connection, give_up_at: float | None, patience: float = math.inf
) -> Iterator[None]:
    """Have no wait on the connection last longer than until then, by the monotonic clock.

    Nor longer than for ``patience`` seconds from now, unless the broker says that it holds publishers back in
    an alarm: its other nodes do so, too, and each that was sent a message has it when that is over.
    """
    amqp: Any = connection.connection
    transport: Any = getattr(amqp, "transport", None)
    if give_up_at is None or transport is None:  # kombu's transport in memory has none
        yield
        return
    having_timeout = transport.having_timeout
    end = min(give_up_at, time.monotonic() + patience)

    def on_blocked(_: str) -> None:
        nonlocal end
        end = give_up_at

    def having_less(timeout: float | None) -> Any:
        if transport.sock is None:  # closed meanwhile, which py-amqp has an error for
            return having_timeout(timeout)
        left = max(end - time.monotonic(), _LEAST)
        wanted = transport.sock.gettimeout() if timeout is None else timeout
        return having_timeout(left if wanted is None else min(wanted, left))

    if end < give_up_at:
        amqp.on_blocked = on_blocked
    transport.having_timeout = having_less
    try:
        yield
    finally:
        del transport.having_timeout
