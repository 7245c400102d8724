"""Clients of the result store, which is either one server or a master that Sentinel elects.

Every command goes to the current master, and is retried until it succeeds or a timeout expires.
"""

from __future__ import annotations

import contextlib
import re
import time
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote, urlsplit

import redis.exceptions
from celery.utils.log import get_logger
from redis.backoff import ConstantBackoff
from redis.connection import ConnectionPool
from redis.retry import Retry
from redis.sentinel import MasterNotFoundError, Sentinel, SentinelConnectionPool

from clusterkit.runtime.compat.results.redis_client import (
    CONNECTION_ERRORS,
    KEEPALIVE,
    NO_CLIENT_INFO,
    Client,
    MasterConnection,
    MasterSSLConnection,
    PlainConnection,
    TLSConnection,
)
from clusterkit.runtime.contract.schedule_keys import PREFIX
from clusterkit.runtime.core import causes, server_waits
from clusterkit.runtime.core.config import stops
from clusterkit.runtime.core.store import write_behind
from clusterkit.runtime.core.store.confirmation import NotConfirmedError  # noqa: F401 - for `migrations`
from clusterkit.runtime.errors import ClusterUnreachableError, NotAllowedError
from clusterkit.runtime.util import probes
from clusterkit.runtime.util.watchdog import watchdog

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from clusterkit.runtime.contract.cluster_file import ClusterFile

logger = get_logger(__name__)

#: Seconds for which a command is retried, unless `retry_timeout_of` allows more.
RETRY_TIMEOUT: Final = 30.0
#: The same for a producer whose store has replicas. A failover takes about 10 s, but Sentinel postpones it by
#: 30 s after a stall of 2 s (TILT mode), and by 30 s after a failed election (twice `failover-timeout`).
_FAILOVER_TIMEOUT: Final = 90.0
#: The following are also in seconds.
RETRY_INTERVAL: Final = 0.5
_LOG_INTERVAL = 10.0
_CONNECT_TIMEOUT, REPLY_TIMEOUT = 3.0, 5.0
_SENTINEL_TIMEOUT = 1.5  # short, because there are other Sentinels to try
#: The server's default `maxclients`, so in effect no limit.
_MAX_CONNECTIONS = 10_000
#: Error replies that a retry cannot fix, because the command itself is wrong; redis-py removes the prefix
#: ERR. Every other reply is retried: MISCONF, OOM, READONLY, NOREPLICAS, BUSY and so on.
_PERMANENT: Final = re.compile(
    "WRONGTYPE|unknown (sub)?command|wrong number of arguments|syntax error|value is not|invalid expire time"
    "|Protocol error|string exceeds maximum|DB index is out of range|No such master"
    "|Error compiling script|user_script:|ACL failure in script|The user executing the script",
    re.IGNORECASE,
)
_not_retried: Final[ContextVar[list[Exception] | None]] = ContextVar("not_retried", default=None)
_fails_if_full: Final = ContextVar("fails_if_full", default=False)
#: Part of the reply to a write if the store has reached `maxmemory`, in Valkey and in Redis.
_FULL: Final = "used memory > 'maxmemory'"
#: redis-py puts this between a pipeline's command, which may contain any text, and the error reply.
_IN_PIPELINE: Final = " of pipeline caused error: "
#: A refusal names the key only in a pipeline. Otherwise it names a command that only RedBeat sends.
_OF_REDBEAT: Final = re.compile(r"redbeat:|'(hget|zrank)'")


class TransientReplyError(redis.exceptions.ConnectionError):
    """An error reply that may be temporary: the disk or memory is full, or the server is a replica."""


class StoreRefusedError(NotAllowedError, redis.exceptions.NoPermissionError):
    """The result store's ACL denies a command to this process's user."""


class StoreLoginError(NotAllowedError, redis.exceptions.AuthenticationError):
    """The result store rejected this process's password."""


@dataclass(frozen=True)
class Address:
    """The address and credentials of a server or a Sentinel."""

    host: str
    port: int
    username: str
    password: str
    database: int

    @classmethod
    def parse(cls, url: str) -> Address:
        """Parse a ``redis://`` or ``sentinel://`` URL."""
        parts = urlsplit(url)
        return cls(
            host=parts.hostname or "localhost",
            port=parts.port or 6379,
            username=unquote(parts.username or ""),
            password=unquote(parts.password or ""),
            database=int(parts.path.strip("/") or 0),
        )


def store_addresses(cluster: ClusterFile) -> list[Address]:
    """Return the addresses of the result store's server, or of its Sentinels."""
    return [Address.parse(url) for url in cluster.result_url.split(";")]


def describe_store(cluster: ClusterFile) -> str:
    """Return the result store's hosts and ports for use in messages."""
    return ", ".join(f"{address.host}:{address.port}" for address in store_addresses(cluster))


class RetryPolicy(Retry):
    """A redis-py retry policy that retries for ``seconds`` (None: forever), however many attempts that takes.

    If ``cluster`` is given, permission errors name the user and the inventory key that grants the permission.
    """

    def __init__(self, seconds: float | None, cluster: ClusterFile | None = None) -> None:
        super().__init__(ConstantBackoff(RETRY_INTERVAL), -1, CONNECTION_ERRORS)
        self.seconds = seconds
        self.cluster = cluster

    def call_with_retry(
        self, do: Callable[[], Any], fail: Callable[..., Any], *args: Any, **more: Any
    ) -> Any:
        """Call ``do`` until it succeeds, and return its result. After ``seconds``, raise the last error."""
        write_behind.flush()  # redis-py calls this method for every command
        start = logged_at = time.monotonic()

        def failed(error: Exception, *count: int) -> None:
            nonlocal logged_at
            watchdog.beat()  # this may be a worker's main process
            fail(error, *count)
            now = time.monotonic()
            if self._gives_up(error, now - start):
                raise error
            if now - logged_at >= _LOG_INTERVAL:
                logged_at = now
                logger.warning("Result store unavailable for %.0f s: %s", now - start, error)
                probes.status.report_fault(probes.STORE, causes.of(error))

        try:
            # A policy without retries also serves subscriptions, which wait for other tasks.
            with server_waits.request() if self.seconds is None else contextlib.nullcontext():
                return super().call_with_retry(lambda: _translated(do, self.cluster), failed, *args, **more)
        finally:
            if logged_at != start:
                probes.status.report_fault(probes.STORE, "")

    def _gives_up(self, error: Exception, waited: float) -> bool:
        if (errors := _not_retried.get()) is not None:
            errors.append(error)
            return True
        if self.seconds is None:
            # Only a new replica can get new credentials. The unfinished task is delivered again.
            is_leaving = bool(self.cluster and self.cluster.node) and stops.is_stopping()
            return is_leaving and causes.of(error) in {causes.CERTIFICATE, causes.LOGIN}
        if _fails_if_full.get() and _FULL in str(error):
            return True
        return waited >= self.seconds or isinstance(error, redis.exceptions.AuthenticationError)


@contextlib.contextmanager
def without_retries() -> Iterator[list[Exception]]:
    """Make every client of the result store raise its first error, in this thread or greenlet.

    Yield the list that collects those errors. A task's stored exception can have the same class.
    """
    errors: list[Exception] = []
    token = _not_retried.set(errors)
    try:
        yield errors
    finally:
        _not_retried.reset(token)


@contextlib.contextmanager
def failing_if_full(action: str) -> Iterator[None]:
    """Do not wait for room in a full store, unless this process waits forever. ``action`` names the write.

    An operator who tries to stop a flood of tasks needs the remedy at once.

    Raises:
        ClusterUnreachableError: the result store has reached its memory limit.
    """
    token = _fails_if_full.set(True)
    try:
        yield
    except TransientReplyError as error:
        if _FULL not in str(error):
            raise
        raise ClusterUnreachableError(
            f"cannot {action}: the result store is full",
            next_step="raise `result_memory` in the inventory and run clusterkit up (or enlarge the"
            " store of `result_url`), then try again. To remove waiting tasks without the store, run"
            " clusterkit queue dump",
        ) from error
    finally:
        _fails_if_full.reset(token)


def _refusal(error: redis.exceptions.RedisError, cluster: ClusterFile) -> NotAllowedError:
    if isinstance(error, redis.exceptions.AuthenticationError):
        return StoreLoginError(
            f"the result store rejected the password of {cluster.user_label}", next_step=cluster.renewal
        )
    advice = (
        "in the inventory, a producer needs `results: true` to read results, `forget: true` to delete them,"
        " and `results: true` or `chords: true` to send chords; then run clusterkit up. No producer"
        " may store a result, as `task_store_eager_result` does"
    )
    if _OF_REDBEAT.search(str(error)):
        key = "`schedule: true` for the producer" if cluster.producer else "`schedule_from_tasks: true`"
        advice = (
            f"to use RedBeat's entries, set {key} in the inventory, and run clusterkit up."
            f" An entry's key is {PREFIX}NAME (docs/howto/schedule.md)"
        )
    return StoreRefusedError(
        f"{cluster.user_label} may not run this command on the result store: {error}", next_step=advice
    )


def _translated(do: Callable[[], Any], cluster: ClusterFile | None) -> Any:
    try:
        return do()
    except (redis.exceptions.AuthenticationError, redis.exceptions.NoPermissionError) as error:
        if cluster is None or isinstance(error, NotAllowedError):  # from a nested command
            raise
        raise _refusal(error, cluster) from error
    except redis.exceptions.NoScriptError:  # redis-py loads the script and calls it again
        raise
    except redis.exceptions.ResponseError as error:
        reply = str(error).rpartition(_IN_PIPELINE)[2]
        if _PERMANENT.match(reply):
            raise
        raise TransientReplyError(reply) from error
    except (redis.exceptions.ConnectionError, redis.exceptions.TimeoutError) as error:
        error.args = (causes.explained(error, cluster.renewal if cluster else ""),)
        raise


class _Sentinels(Sentinel):
    """Finds the master, or says why it cannot. redis-py says "No master found" for every cause."""

    sentinels: list[Any]

    def discover_master(self, service_name: str) -> tuple[str, int]:
        errors: dict[str, Exception] = {}
        known = list(self.sentinels)
        for sentinel in known:
            try:
                state = sentinel.sentinel_masters().get(service_name)
            except (redis.exceptions.ConnectionError, redis.exceptions.TimeoutError) as error:
                errors["{host}:{port}".format_map(sentinel.connection_pool.connection_kwargs)] = error
                continue
            if state and self.check_master_state(state, service_name):  # type: ignore[no-untyped-call]
                self.sentinels = [sentinel, *(address for address in known if address is not sentinel)]
                return state["ip"], state["port"]
        if len(errors) < len(known):
            # Without the other errors: a failover must not count as a refused login.
            raise MasterNotFoundError(
                f"the Sentinels know no working master ({len(errors)} of {len(known)} did not"
                " answer): a failover is in progress, or most hosts of the result store are down"
            )
        if all(isinstance(error, redis.exceptions.AuthenticationError) for error in errors.values()):
            raise next(iter(errors.values()))
        reasons = "; ".join(f"{address}: {error}" for address, error in errors.items())
        raise MasterNotFoundError(f"cannot connect to any Sentinel: {reasons}")


def store_client(
    cluster: ClusterFile,
    *,
    retry_for: float | None,
    decode_responses: bool = False,
    timeout: float | None = None,
) -> redis.Redis:
    """Return a client of the cluster's result store. It connects on first use.

    ``retry_for`` is the number of seconds for which a command is retried (None: forever; 0: no retries).
    ``timeout`` is the socket timeout in seconds.
    """
    addresses = store_addresses(cluster)
    options: dict[str, Any] = {
        "username": addresses[0].username,
        "password": addresses[0].password,
        "socket_connect_timeout": min(timeout or _CONNECT_TIMEOUT, _CONNECT_TIMEOUT),
        "socket_timeout": timeout or REPLY_TIMEOUT,
        "socket_keepalive": True,
        "socket_keepalive_options": KEEPALIVE,
        # With RESP3, redis-py sends commands that the ACLs deny.
        "protocol": 2,
        **NO_CLIENT_INFO,
    }
    if cluster.store_tls:
        # Sentinel returns IP addresses; the servers' certificates include them.
        options |= {
            "ssl_ca_certs": cluster.store_ca or None,
            "ssl_cert_reqs": "required",
            "ssl_check_hostname": True,
        }
    pool_options: dict[str, Any] = {
        # Greenlets share a client, and each of them may be storing a result; redis-py's limit is 100.
        "max_connections": _MAX_CONNECTIONS,
        "db": addresses[0].database,
        "decode_responses": decode_responses,
        "retry": RetryPolicy(retry_for, cluster),
    }
    if cluster.result_master:
        return Client(connection_pool=_master_pool(cluster, addresses, options, pool_options))
    return Client(
        connection_pool=ConnectionPool(
            connection_class=TLSConnection if cluster.store_tls else PlainConnection,
            host=addresses[0].host,
            port=addresses[0].port,
            **options,
            **pool_options,
        )
    )


def _master_pool(
    cluster: ClusterFile, addresses: list[Address], options: dict[str, Any], pool_options: dict[str, Any]
) -> ConnectionPool:
    sentinels = _Sentinels(
        [(address.host, address.port) for address in addresses],
        sentinel_kwargs={
            **options,
            "ssl": cluster.store_tls,
            "socket_connect_timeout": min(options["socket_connect_timeout"], _SENTINEL_TIMEOUT),
            "socket_timeout": min(options["socket_timeout"], _SENTINEL_TIMEOUT),
            "retry": RetryPolicy(0, cluster),
        },
    )
    for sentinel in sentinels.sentinels:
        sentinel.connection_pool.connection_class = TLSConnection if cluster.store_tls else PlainConnection
    return SentinelConnectionPool(  # type: ignore[no-untyped-call]
        cluster.result_master,
        sentinels,
        connection_class=MasterSSLConnection if cluster.store_tls else MasterConnection,
        **options,
        **pool_options,
    )


def ping_store(cluster: ClusterFile, timeout: float) -> None:
    """Ping the result store, with ``timeout`` in seconds. With replicas, retry long enough for a failover.

    Raises:
        redis.exceptions.RedisError: the store is unreachable, or rejected the credentials.
    """
    retry_for = max(timeout, retry_timeout_of(cluster) or RETRY_TIMEOUT) if cluster.store_is_replicated else 0
    with store_client(cluster, retry_for=retry_for, timeout=timeout) as store:
        store.ping()


def retry_timeout_of(cluster: ClusterFile) -> float | None:
    """Return how many seconds this process retries a store command: None (forever) in workers and beat."""
    if cluster.may_wait_for_broker:
        return None
    # An operator needs the error early, and can repeat the command.
    return _FAILOVER_TIMEOUT if cluster.producer and cluster.store_is_replicated else RETRY_TIMEOUT
