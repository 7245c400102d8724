"""Applies one deadline to connecting to the broker and waiting for its replies.

kombu 5.7 applies a timeout to each broker node, and py-amqp 5.4 to each frame, so the waits add up.
"""

from __future__ import annotations

import contextlib
import math
import time
from typing import TYPE_CHECKING, Any

from amqp.exceptions import InternalError, IrrecoverableConnectionError

if TYPE_CHECKING:
    import kombu

    from clusterkit.runtime.contract.cluster_file import ClusterFile

#: In seconds. A timeout of 0 would mean no timeout.
_MIN_TIMEOUT = 0.01
#: Seconds without a publish after which a load balancer may have closed the connection.
_IDLE = 1.0


class TurnedAwayError(ConnectionRefusedError):
    """The broker accepted the login but not the connection, as at a limit on connections."""


def has_other_nodes(connection: kombu.Connection, cluster: ClusterFile | None) -> bool:
    """Return whether reconnecting may reach another broker node: by another URL, or a load balancer."""
    return len(connection.alt) > 1 or bool(cluster and cluster.existing_broker)


def lost_errors(connection: kombu.Connection) -> tuple[type[Exception], ...]:
    """Return the errors after which a new connection may succeed.

    py-amqp calls an internal error (541) irrecoverable, but it is a fault of one node, such as a full disk.
    """
    return (InternalError, *connection.recoverable_connection_errors)  # type: ignore[arg-type, unused-ignore]


def is_fault_of_node(error: Exception) -> bool:
    """Return whether a lost connection's node may still accept connections, so that another is better."""
    return isinstance(error, (InternalError, TimeoutError))


def was_closed_while_idle(connection: Any) -> bool:
    """Return whether the peer has closed an open ``connection``. Call this before each publish."""
    last, connection.clusterkit_used_at = getattr(connection, "clusterkit_used_at", 0.0), time.monotonic()
    if connection.clusterkit_used_at - last < _IDLE:
        return False
    try:
        with contextlib.suppress(TimeoutError):
            connection.drain_events(timeout=0)
    except lost_errors(connection):
        return True
    return False


def connect(connection: kombu.Connection, seconds: float | None) -> None:
    """Connect to the first reachable broker node, within ``seconds`` in total.

    If every node fails, raise the last node's original error, so that the caller can tell an outage from a
    rejected login. A `TurnedAwayError` counts as an outage.
    """
    give_up_at = None if seconds is None else time.monotonic() + seconds
    usual = connection.connect_timeout
    for remaining in reversed(range(len(connection.alt) or 1)):
        if give_up_at is not None:
            left = max(give_up_at - time.monotonic(), _MIN_TIMEOUT)
            connection.connect_timeout = min(usual or left, left)
        try:
            connection.ensure_connection(max_retries=0, reraise_as_library_errors=False)
        except (IrrecoverableConnectionError, *connection.recoverable_connection_errors) as error:  # type: ignore[arg-type, unused-ignore]
            connection.maybe_switch_next()
            if not remaining or (give_up_at is not None and time.monotonic() >= give_up_at):
                if isinstance(error, IrrecoverableConnectionError):
                    raise TurnedAwayError(str(error)) from error
                raise
        else:
            return
        finally:
            connection.connect_timeout = usual


def until(
    connection: kombu.Connection, give_up_at: float | None, node_timeout: float = math.inf
) -> contextlib.AbstractContextManager[None]:
    """Return a context manager that sets a deadline for waiting on the broker ``connection``.

    ``give_up_at`` is the overall deadline, as a `time.monotonic` value. None disables both limits.

    ``node_timeout`` limits the seconds spent on the current broker node, which leaves time to try another.
    This limit is lifted if RabbitMQ reports a memory or disk alarm, because every node then blocks
    publishers.
    """
    amqp: Any = connection.connection
    transport: Any = getattr(amqp, "transport", None)
    if give_up_at is None or transport is None:  # kombu's in-memory transport has no socket
        return contextlib.nullcontext()
    return _Deadline(amqp, transport, give_up_at, node_timeout)


class _Deadline:
    """A context manager that shortens py-amqp's socket timeouts, so that no wait outlasts a deadline."""

    def __init__(self, amqp: Any, transport: Any, give_up_at: float, node_timeout: float) -> None:
        self._transport, self._having_timeout = transport, transport.having_timeout
        self._give_up_at, self._end = give_up_at, min(give_up_at, time.monotonic() + node_timeout)
        if self._end < give_up_at:
            amqp.on_blocked = self._on_blocked

    def _on_blocked(self, _: str) -> None:
        self._end = self._give_up_at

    def seconds_left(self) -> float:
        """Return the seconds until the deadline, but at least `_MIN_TIMEOUT`."""
        return max(self._end - time.monotonic(), _MIN_TIMEOUT)

    def __call__(self, timeout: float | None) -> Any:
        sock = self._transport.sock
        if sock is None:  # already closed; let py-amqp raise its error
            return self._having_timeout(timeout)
        left, wanted = self.seconds_left(), sock.gettimeout() if timeout is None else timeout
        return self._having_timeout(left if wanted is None else min(wanted, left))

    def __enter__(self) -> None:
        self._transport.having_timeout = self

    def __exit__(self, *_: object) -> None:
        del self._transport.having_timeout
