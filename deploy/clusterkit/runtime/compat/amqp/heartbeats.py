"""Keeps a worker's broker connection open while a task blocks the worker's main process."""

from __future__ import annotations

import _thread
import contextlib
import functools
import inspect
import os
import select
from collections.abc import Callable
from typing import Any, Final

import amqp

from clusterkit.runtime.compat.profiling import stacks
from clusterkit.runtime.util.watchdog import watchdog

#: A heartbeat frame: type 8, channel 0, size 0, end marker (AMQP 0-9-1, section 4.2.7).
_FRAME: Final = b"\x08\0\0\0\0\0\0\xce"


def patch_negotiation() -> None:
    """Patch py-amqp to use the worker's heartbeat timeout, even if the broker proposes a shorter one.

    RabbitMQ uses the value that the client returns. Connections with another timeout are not affected.
    """
    tune = inspect.unwrap(amqp.Connection._on_tune)

    @functools.wraps(tune)
    def on_tune(connection: Any, channel_max: int, frame_max: int, server_heartbeat: int) -> None:
        if connection.client_heartbeat == watchdog.heartbeat:
            server_heartbeat = watchdog.heartbeat
        tune(connection, channel_max, frame_max, server_heartbeat)

    amqp.Connection._on_tune = on_tune


class ThreadHeartbeat:
    """Lets another thread send heartbeats on a py-amqp ``connection`` that greenlets use.

    The greenlets can resume at any moment. A heartbeat must not land inside one of their frames, and OpenSSL
    allows only one call at a time for each connection.
    """

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        #: Never held while waiting. gevent and eventlet do not patch this class.
        self._lock = _thread.RLock()  # type: ignore[attr-defined, unused-ignore]
        self._writers = 0
        self._new_poll = stacks.native(select, "poll")
        transport = connection.transport
        transport._write = self._excluding_heartbeats(transport._write)
        transport.close = self._excluding_heartbeats(transport.close)
        self._transport = transport
        self._tls = getattr(transport.sock, "_sslobj", None)
        if self._tls:
            transport.sock._sslobj = _LockedReads(self._tls, self._lock)

    def _excluding_heartbeats(self, write: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any) -> Any:
            with self._lock:
                self._writers += 1
            try:
                return write(*args)
            finally:
                self._writers -= 1

        return call

    def send(self) -> None:
        """Send a heartbeat, unless the connection is closed, congested or in the middle of a write."""
        with self._lock, contextlib.suppress(OSError):  # the read loop will see the error too
            if self._writers or not self._transport.connected:
                return
            descriptor = self._transport.sock.fileno()
            poll = self._new_poll()
            poll.register(descriptor, select.POLLOUT)
            if poll.poll(0) != [(descriptor, select.POLLOUT)]:  # the write could be partial
                return
            if self._tls:
                self._tls.write(_FRAME)
            else:
                os.writev(descriptor, [_FRAME])  # eventlet patches `os.write`
            # The broker's heartbeats wait unread, and py-amqp must not count them as missed.
            self._connection.bytes_recv += 1


class _LockedReads:
    """Wraps the TLS object of a non-blocking socket, so that each read holds ``lock``."""

    def __init__(self, tls: Any, lock: Any) -> None:
        self._tls = tls
        self._lock = lock

    def read(self, *args: Any) -> Any:
        with self._lock:
            return self._tls.read(*args)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._tls, name)
