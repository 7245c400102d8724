"""Makes py-amqp 5.4 drop connections to unresponsive brokers, and reconnect to another address.

- When a peer stops acknowledging (power loss, network partition), the kernel fails the socket with ETIMEDOUT.
  Python raises TimeoutError, as for a read timeout, so py-amqp, kombu and Celery keep reading. With TLS each
  read then fails at once, and the loop of a gevent or eventlet worker spins without running any greenlet.
- py-amqp always tries a host's first address first. A hung broker may still accept connections there.
- Closing a TLS connection waits for the peer's close_notify, which a hung broker never sends.
- kombu 5.7 expects the first URL's host name in the certificate of every broker that it fails over to.
"""

from __future__ import annotations

import functools
import socket
import time
from collections.abc import Callable
from typing import Any, Final

import amqp
from amqp.transport import SSLTransport, _AbstractTransport

from clusterkit.runtime.compat.amqp.wire import reset_on_timeout

_MARK = "clusterkit_patched"
#: Seconds for which a failed address is tried last. Longer than the longest retry interval (kombu's 30 s plus
#: timeouts), but finite: otherwise all clients would end up on the first broker that restarted.
_AVOID_FOR: Final = 60.0
#: Address -> when a connection to it failed or was lost.
_failed_at: dict[str, float] = {}
#: Host name -> its addresses, for a machine whose resolver does not know the brokers' name.
known_hosts: dict[str, list[str]] = {}
#: The hosts whose certificates must have their own name, instead of one that all brokers share.
own_certificates: set[str] = set()


def patch_dead_connections() -> None:
    """Patch py-amqp to drop connections to unresponsive brokers, and to try failed addresses last."""
    SSLTransport._shutdown_transport = _shutdown_without_waiting
    for owner, name, wrap in (
        (_AbstractTransport, "read_frame", reset_on_timeout),
        (_AbstractTransport, "write", reset_on_timeout),
        (_AbstractTransport, "_connect", _avoid_failed),
        (SSLTransport, "_setup_transport", _limit_handshake),
        (amqp.Connection, "collect", _record_failure),
    ):
        method = getattr(owner, name)
        if not hasattr(method, _MARK):
            wrapped = wrap(method)
            setattr(wrapped, _MARK, True)
            setattr(owner, name, wrapped)


def _avoid_failed(connect: Callable[..., None]) -> Callable[..., None]:

    @functools.wraps(connect)
    def call(transport: Any, host: str, port: int, timeout: float | None) -> None:
        entries = [
            entry
            for name in known_hosts.get(host, [host])
            for entry in socket.getaddrinfo(name, port, type=socket.SOCK_STREAM, proto=socket.SOL_TCP)
        ]
        addresses = sorted({str(entry[4][0]): None for entry in entries}, key=_recent_failure_time)
        for address in addresses:
            transport.clusterkit_address = address
            try:
                return connect(transport, address, port, timeout)
            except OSError:
                _failed_at[address] = time.monotonic()
                if address == addresses[-1]:
                    raise
        return None

    return call


def _limit_handshake(set_up: Callable[..., None]) -> Callable[..., None]:

    @functools.wraps(set_up)
    def call(transport: Any) -> None:
        transport.sock.settimeout(transport.connect_timeout)  # py-amqp 5.1 would wait forever
        if transport.host in own_certificates:
            transport.sslopts = {**transport.sslopts, "server_hostname": transport.host}
        set_up(transport)

    return call


def _recent_failure_time(address: str) -> float:
    when = _failed_at.get(address, 0.0)
    return when if time.monotonic() - when < _AVOID_FOR else 0.0


def _record_failure(collect: Callable[..., None]) -> Callable[..., None]:

    @functools.wraps(collect)
    def call(connection: Any) -> None:
        address = getattr(connection._transport, "clusterkit_address", None)
        if address and not connection.is_closing:
            _failed_at[address] = time.monotonic()
        collect(connection)

    return call


def _shutdown_without_waiting(self: Any) -> None:
    if self.sock is not None:
        self.sock.settimeout(0)
        # Raises an OSError instead of waiting, which py-amqp ignores.
        self.sock = self.sock.unwrap()
