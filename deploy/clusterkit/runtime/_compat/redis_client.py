"""redis-py connection classes that follow a Sentinel failover and trust only the cluster's CA."""

from __future__ import annotations

import ssl
from typing import TYPE_CHECKING, Any, Final

import redis.exceptions
from redis.connection import SSLConnection
from redis.sentinel import SentinelManagedConnection, SentinelManagedSSLConnection

if TYPE_CHECKING:
    import socket

CONNECTION_ERRORS: Final = (redis.exceptions.ConnectionError, redis.exceptions.TimeoutError, OSError)


def short_message(error: Exception) -> str:
    """Return the message of ``error`` without the dump of Sentinel clients that redis-py appends."""
    return str(error).partition(" : <")[0]


class _FollowsMaster:
    """Mixin that queries Sentinel for the master at every reconnect.

    redis-py 8.1 queries Sentinel only when a connection is taken from the pool, so its retries go to the
    failed master.
    """

    def send_packed_command(self, command: Any, check_health: bool = True) -> None:  # noqa: FBT001, FBT002
        self.connect()  # type: ignore[attr-defined]
        super().send_packed_command(command, check_health)  # type: ignore[misc]


class _ClusterCAOnly:
    """Mixin for a TLS connection that trusts only the cluster's CA.

    redis-py 8.1 has no option for this. It adds `ssl_ca_certs` to the system's CAs, and loads all of those
    again for every connection, which takes 10 to 40 ms.
    """

    host: str
    ca_certs: str

    def _wrap_socket_with_ssl(self, sock: socket.socket) -> ssl.SSLSocket:
        # Not cached: a rotation rewrites the file.
        return ssl.create_default_context(cafile=self.ca_certs).wrap_socket(sock, server_hostname=self.host)


class TLSConnection(_ClusterCAOnly, SSLConnection):
    """A TLS connection to a single server or to a Sentinel."""


class MasterConnection(_FollowsMaster, SentinelManagedConnection):
    """A connection to the current master."""


class MasterSSLConnection(_FollowsMaster, _ClusterCAOnly, SentinelManagedSSLConnection):
    """A TLS connection to the current master."""
