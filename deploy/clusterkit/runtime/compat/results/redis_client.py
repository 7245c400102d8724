"""Redis client and connection classes that follow a failover and trust only the cluster's CA.

They retry in the same way on redis-py 5 to 8.
"""

from __future__ import annotations

import os
import socket
import ssl
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

import redis.exceptions
from redis.backoff import NoBackoff
from redis.connection import Connection, SSLConnection
from redis.retry import Retry
from redis.sentinel import SentinelManagedConnection, SentinelManagedSSLConnection

CONNECTION_ERRORS: Final = (redis.exceptions.ConnectionError, redis.exceptions.TimeoutError, OSError)
#: Connection options that turn off CLIENT SETINFO, which Redis 7.0 lacks and the ACLs deny.
NO_CLIENT_INFO: Final = dict.fromkeys(
    ["driver_info"] if hasattr(redis, "DriverInfo") else ["lib_name", "lib_version"]
)
#: Probe an idle connection after 5 s, and drop it after 15 s. Units: s, s, probes, ms.
KEEPALIVE: Final[dict[int, int]] = {
    getattr(socket, name): value
    for name, value in {
        "TCP_KEEPIDLE": 5,
        "TCP_KEEPINTVL": 3,
        "TCP_KEEPCNT": 3,
        "TCP_USER_TIMEOUT": 15_000,
    }.items()
    if hasattr(socket, name)
}
_NO_RETRY: Final = Retry(NoBackoff(), 0)


class Client(redis.Redis):
    """A Redis client that lets its retry policy decide whether a failed command is retried.

    The standard client of redis-py 5 can raise a connection error at once, even if it has a retry policy.
    """

    def _disconnect_raise(self, connection: Any, _error: Exception) -> None:
        connection.disconnect()

    def pipeline(self, transaction: bool = True, shard_hint: Any = None) -> _Pipeline:  # noqa: FBT001, FBT002
        """Return a pipeline that is retried as a whole."""
        return _Pipeline(self.connection_pool, self.response_callbacks, transaction, shard_hint)

    def try_once(self, commands: list[list[bytes]], more_lines: int = 0) -> list[bytes] | None:
        """Send Redis ``commands`` once, without retries. This uses much less CPU time than a pipeline.

        Return the raw replies. Only status replies (``+OK``) and integer replies (``:1``) are supported,
        and the array of EXEC, whose ``more_lines`` elements follow its length (``*2``) in the returned list.

        Return None if there is no idle open connection, or if the attempt fails. A failed attempt may still
        have run the commands, so they must be safe to repeat.
        """
        pool: Any = self.connection_pool
        if pool.pid != os.getpid():  # the connections belong to the parent process
            return None
        with pool._lock:
            if not (pool._available_connections and pool._available_connections[-1]._sock):
                return None
            connection = pool._available_connections.pop()
        replies = None
        try:
            if not _has_unread_data(connection._sock):  # the reply to an interrupted command
                replies = _exchange(connection._sock, commands, len(commands) + more_lines)
        except CONNECTION_ERRORS:
            pass
        finally:
            if replies is None or not pool.owns_connection(connection):  # or Sentinel has a new master
                connection.disconnect()
            pool._available_connections.append(connection)
        return replies


def _has_unread_data(sock: socket.socket) -> bool:
    import fcntl  # noqa: PLC0415 - producers import this module too, and Windows has neither
    import termios  # noqa: PLC0415

    # redis-py's `can_read` makes three system calls. In a pool of threads, each one gives up the GIL.
    return any(fcntl.ioctl(sock, termios.FIONREAD, bytes(4)))


def _exchange(sock: socket.socket, commands: list[list[bytes]], lines: int) -> list[bytes] | None:
    request = []
    for command in commands:
        request.append(b"*%d\r\n" % len(command))
        request += [b"$%d\r\n%b\r\n" % (len(word), word) for word in command]
    sock.sendall(b"".join(request))
    received = b""
    while received.count(b"\n") < lines:
        more = sock.recv(max(256, 16 * lines))
        received += more
        if not more or b"-" in received:  # closed, or an error reply
            return None
    return received.split()


class _Pipeline(redis.client.Pipeline):
    def _disconnect_raise_reset(self, connection: Any, error: Exception) -> None:
        connection.disconnect()
        if self.watching:  # the new connection would not watch the keys
            raise redis.exceptions.WatchError(str(error))


class Confirmation(NamedTuple):
    """Ends each transaction that has one of the commands ``writes``."""

    writes: set[str]
    commands: Sequence[tuple[Any, ...]]
    """Added to the transaction. Their replies are dropped."""
    wait: Callable[[Any], None]
    """Called with the connection after the transaction. If it raises, the retry policy may repeat both."""


class ConfirmingClient(Client):
    """A client whose writes end with ``confirmation``, on their own connection."""

    def __init__(self, client: redis.Redis, confirmation: Confirmation) -> None:
        super().__init__(connection_pool=client.connection_pool)
        self._owner = client  # it may close the pool when it is collected
        self.confirmation = confirmation

    def execute_command(self, *words: Any, **options: Any) -> Any:
        """Run a command, and return its reply. A write runs as a transaction."""
        if words[0] not in self.confirmation.writes:
            return super().execute_command(*words, **options)  # type: ignore[no-untyped-call]
        with self.pipeline() as pipeline:
            pipeline.execute_command(*words, **options)  # type: ignore[no-untyped-call]
            return pipeline.execute()[0]

    def pipeline(self, transaction: bool = True, shard_hint: Any = None) -> _Pipeline:  # noqa: FBT001, FBT002
        """Return a pipeline that is retried as a whole, until it is confirmed."""
        pipeline = _ConfirmedPipeline(self.connection_pool, self.response_callbacks, transaction, shard_hint)
        pipeline.origin = self
        return pipeline


class _ConfirmedPipeline(_Pipeline):
    origin: ConfirmingClient

    def _execute_transaction(self, connection: Any, commands: Any, raise_on_error: Any) -> list[Any]:
        writes, more, wait = self.origin.confirmation
        if writes.isdisjoint(words[0] for words, _ in commands):
            return super()._execute_transaction(connection, commands, raise_on_error)
        extended: list[Any] = [*commands, *((words, {}) for words in more)]
        replies = super()._execute_transaction(connection, extended, raise_on_error)
        wait(connection)
        return replies[: len(commands)]


class _RetriesLogin:
    """Mixin that starts each connection retry from the beginning: find the master, connect, and log in.

    redis-py 5 retries only the TCP connection, so after a failover it would keep trying the old master.
    """

    retry: Any
    _sock: Any

    def connect(self) -> None:
        if self._sock:
            return
        policy, self.retry = self.retry, _NO_RETRY
        try:
            policy.call_with_retry(super().connect, self.disconnect)  # type: ignore[misc,attr-defined]
        finally:
            self.retry = policy


class _FollowsMaster(_RetriesLogin):
    """Mixin that queries Sentinel for the master at every reconnect.

    redis-py 8.1 queries Sentinel only when a connection is taken from the pool, so its retries go to the
    failed master.
    """

    def send_packed_command(self, command: Any, check_health: bool = True) -> None:  # noqa: FBT001, FBT002
        self.connect()
        super().send_packed_command(command, check_health)  # type: ignore[misc]

    def read_response(self, *args: Any, **options: Any) -> Any:
        options.pop("push_request", None)  # only for RESP3; redis-py 5.0.0 passes it but does not accept it
        return super().read_response(*args, **options)  # type: ignore[misc]


class _ClusterCAOnly:
    """Mixin for a TLS connection that trusts only the cluster's CA.

    redis-py 8.1 has no option for this. It adds `ssl_ca_certs` to the system's CAs, and loads all of those
    again for every connection, which takes 10 to 40 ms.
    """

    host: str
    ca_certs: str | None  # None means the system's CAs

    def _connect(self) -> ssl.SSLSocket:
        context = ssl.create_default_context(cafile=self.ca_certs)  # not cached: a rotation rewrites the file
        with Connection._connect(self) as sock:  # type: ignore[arg-type,no-untyped-call]
            return context.wrap_socket(sock, server_hostname=self.host)  # takes over the descriptor


class PlainConnection(_RetriesLogin, Connection):
    """A connection without TLS to a single server or to a Sentinel."""


class TLSConnection(_RetriesLogin, _ClusterCAOnly, SSLConnection):
    """A TLS connection to a single server or to a Sentinel."""


class MasterConnection(_FollowsMaster, SentinelManagedConnection):
    """A connection to the current master."""


class MasterSSLConnection(_FollowsMaster, _ClusterCAOnly, SentinelManagedSSLConnection):
    """A TLS connection to the current master."""
