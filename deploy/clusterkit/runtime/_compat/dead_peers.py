"""Brokers that do not answer any more: their connections are given up, and the next one goes elsewhere.

When a peer acknowledges nothing any more (its host lost power, a network is cut), the kernel ends the
connection with ETIMEDOUT. Python raises TimeoutError for that, as it does when nothing was read in time, and
py-amqp 5.4, kombu and Celery go on reading. With TLS each further read can fail at once in the same way: the
loop of a gevent or eventlet worker then turns without end, and no greenlet runs any more.

And of several addresses of one name py-amqp always begins with the first. A broker that hangs or stops may
still accept connections there, and answer nothing: each new try would end up with it.

And when a TLS connection is closed, py-amqp waits for the peer's goodbye, which one that hangs never says.
"""

from __future__ import annotations

import errno
import functools
import socket
import time
from typing import TYPE_CHECKING, Any, Final

import amqp
from amqp.transport import SSLTransport, _AbstractTransport

if TYPE_CHECKING:
    from collections.abc import Callable

_MARK = "clusterkit_notices"
#: Seconds for which a broker comes last that a connection was lost to: longer than the longest pause between
#: two tries (kombu's 30 s and the time-outs). Not for ever: all would end up with the first that restarted.
_AVOIDED: Final = 60.0
#: Address -> when a connection to it failed or was lost.
_lost: dict[str, float] = {}


def patch_dead_connections() -> None:
    """Change py-amqp so in this process; a second time changes nothing."""
    SSLTransport._shutdown_transport = _say_goodbye  # there is no other way in
    for owner, name, change in (
        (_AbstractTransport, "read_frame", _noticing),
        (_AbstractTransport, "write", _noticing),
        (_AbstractTransport, "_connect", _in_order),
        (amqp.Connection, "collect", _remembering),
    ):
        method = getattr(owner, name)
        if not hasattr(method, _MARK):
            changed = change(method)
            setattr(changed, _MARK, True)
            setattr(owner, name, changed)


def _noticing(method: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    def call(transport: Any, *args: Any, **options: Any) -> Any:
        try:
            return method(transport, *args, **options)
        except TimeoutError as error:
            if error.errno != errno.ETIMEDOUT:  # nothing came in the time that was given
                raise
            transport.connected = False
            raise ConnectionResetError(
                errno.ECONNRESET, "the broker's host does not answer any more"
            ) from error

    return call


def _in_order(connect: Callable[..., None]) -> Callable[..., None]:
    """Return ``connect``, which begins with the addresses that no connection was lost to lately."""

    @functools.wraps(connect)
    def call(transport: Any, host: str, port: int, timeout: float | None) -> None:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, proto=socket.SOL_TCP)
        addresses = sorted({str(entry[4][0]): None for entry in found}, key=_lost_lately)
        for address in addresses:
            transport.clusterkit_address = address
            try:
                return connect(transport, address, port, timeout)
            except OSError:
                _lost[address] = time.monotonic()
                if address == addresses[-1]:
                    raise
        return None

    return call


def _lost_lately(address: str) -> float:
    when = _lost.get(address, 0.0)
    return when if time.monotonic() - when < _AVOIDED else 0.0


def _remembering(collect: Callable[..., None]) -> Callable[..., None]:
    """Return ``collect``, with which each connection ends; it notes those that this side did not close."""

    @functools.wraps(collect)
    def call(connection: Any) -> None:
        address = getattr(connection._transport, "clusterkit_address", None)  # None once it has ended
        if address and not connection.is_closing:
            _lost[address] = time.monotonic()
        collect(connection)

    return call


def _say_goodbye(self: Any) -> None:
    if self.sock is not None:
        self.sock.settimeout(0)
        # Raises an OSError instead of waiting, which py-amqp ignores.
        self.sock = self.sock.unwrap()
