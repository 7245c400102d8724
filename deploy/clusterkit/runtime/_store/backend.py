"""The way to the result store: one server, or the master among several that Sentinel knows.

Celery's own backends lose results and waits when a master dies: a command outside of their retries fails
the task, a chord whose last part went to the dead master never calls back, a client that waits does not
hear what was stored before it has subscribed again (all Celery 5.7). Here every command goes to whoever is
the master and is repeated until it is answered; what is stored counts when a replica has it too.
"""

from __future__ import annotations

import contextlib
import json
import re
import socket
import ssl
import time
from dataclasses import dataclass
from functools import cached_property
from itertools import islice
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote, urlsplit

import redis.exceptions
from celery import states
from celery.app.task import Context
from celery.backends import redis as celery_redis
from celery.backends.asynchronous import greenletDrainer
from celery.canvas import _chain, chord, group, maybe_signature
from celery.contrib.abortable import ABORTED
from celery.exceptions import Reject, SoftTimeLimitExceeded
from celery.result import ResultSet
from celery.utils.log import get_logger
from kombu.utils.encoding import bytes_to_str
from redis.backoff import ConstantBackoff
from redis.connection import Connection, ConnectionPool, SSLConnection
from redis.retry import Retry
from redis.sentinel import (
    Sentinel,
    SentinelConnectionPool,
    SentinelManagedConnection,
    SentinelManagedSSLConnection,
)

from clusterkit.runtime._compat import apps
from clusterkit.runtime._config import hidden_arguments, publish_ids, size_limits
from clusterkit.runtime._store import revokes
from clusterkit.runtime._store.exception_names import stored_module, with_current_module
from clusterkit.runtime._util.watchdog import watchdog
from clusterkit.runtime.errors import NotAllowedError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from celery import Celery

    from clusterkit.runtime._config.cluster_file import ClusterFile

logger = get_logger(__name__)

#: Seconds for which a person or a web request waits for a store that does not answer. A fail-over takes
#: about ten; without Sentinel it is a restart. Workers and schedulers wait as long as it takes.
PATIENCE: Final = 30.0
#: Seconds between two tries.
_PAUSE = 0.5
#: Seconds between two lines in the log about a store that does not answer.
_LOG_INTERVAL = 10.0
#: Seconds until a server that is gone without a word counts as gone: to connect, and to answer.
_CONNECT_TIMEOUT, _ANSWER_TIMEOUT = 3.0, 5.0
#: Most connections of a client: as many as the server takes by default, so in effect no limit.
_MOST_CONNECTIONS = 10_000
#: The same for a Sentinel; there is another one to ask.
_SENTINEL_TIMEOUT = 1.5
#: Milliseconds within which a replica has to confirm what was stored.
_CONFIRM_TIMEOUT = 2_000
#: Arguments: the expected value (empty for none), the new value, its lifetime in seconds (0: unlimited).
COMPARE_AND_SET: Final = """
if (redis.call('GET', KEYS[1]) or '') ~= ARGV[1] then return 0 end
if ARGV[3] == '0' then redis.call('SET', KEYS[1], ARGV[2])
else redis.call('SET', KEYS[1], ARGV[2], 'EX', ARGV[3]) end
return 1
"""
#: Seconds after which a client that waits looks for its results itself, should a message have been lost.
_LOOK_INTERVAL = 10.0

#: A connection on which nothing comes is tried after 5 s, and given up after 15: seconds, seconds, times, ms.
_KEEPALIVE: Final[dict[int, int]] = {
    getattr(socket, name): value
    for name, value in {
        "TCP_KEEPIDLE": 5,
        "TCP_KEEPINTVL": 3,
        "TCP_KEEPCNT": 3,
        "TCP_USER_TIMEOUT": 15_000,
    }.items()
    if hasattr(socket, name)
}
#: Error replies that a retry cannot fix, because the command itself is wrong; redis-py removes the prefix
#: ERR. Every other reply is retried: MISCONF, OOM, READONLY, NOREPLICAS, BUSY and so on.
_PERMANENT: Final = re.compile(
    "WRONGTYPE|unknown (sub)?command|wrong number of arguments|syntax error|value is not|invalid expire time"
    "|Protocol error|string exceeds maximum|DB index is out of range|No such master"
    "|Error compiling script|user_script:|ACL failure in script|The user executing the script",
    re.IGNORECASE,
)
#: redis-py puts this between a pipeline's command, which may contain any text, and the error reply.
_IN_PIPELINE: Final = " of pipeline caused error: "
#: What a chord's count consists of in the store: Celery's endings of the group's key.
_COUNTED: Final = (".j", ".t", ".s", ".d", ".c")
_AWAY: Final = (redis.exceptions.ConnectionError, redis.exceptions.TimeoutError, OSError)


class NotNowError(redis.exceptions.ConnectionError):
    """The server sent an error reply that may be temporary: its disk or memory is full, it is a replica."""


class StoreRefusedError(NotAllowedError, redis.exceptions.NoPermissionError):
    """This process's user may not do that at the result store. Also the library's own error."""


class StoreLoginError(NotAllowedError, redis.exceptions.AuthenticationError):
    """The result store does not know this process's password. Also the library's own error."""


class NotConfirmedError(redis.exceptions.ConnectionError):
    """No replica has what was stored: it would be gone with the master."""


@dataclass(frozen=True)
class Place:
    """A server or a Sentinel, from its URL."""

    host: str
    port: int
    username: str
    password: str
    database: int

    @classmethod
    def parse(cls, url: str) -> Place:
        """Return the place that ``url`` names."""
        parts = urlsplit(url)
        return cls(
            host=parts.hostname or "localhost",
            port=parts.port or 6379,
            username=unquote(parts.username or ""),
            password=unquote(parts.password or ""),
            database=int(parts.path.strip("/") or 0),
        )


def places(cluster: ClusterFile) -> list[Place]:
    """Return the servers, or the Sentinels, of the cluster's result store."""
    return [Place.parse(url) for url in cluster.result_url.split(";")]


def describe(cluster: ClusterFile) -> str:
    """Return where the result store is, for messages: no password in it."""
    return ", ".join(f"{place.host}:{place.port}" for place in places(cluster))


class Patience(Retry):
    """redis-py's repeating of commands, for a time instead of a number of times.

    ``seconds`` is how long a command is repeated; None: as long as it takes. With ``cluster`` what the store
    refuses raises what says to whom, and what would allow it.
    """

    def __init__(self, seconds: float | None, cluster: ClusterFile | None = None) -> None:
        super().__init__(ConstantBackoff(_PAUSE), -1, _AWAY)
        self.seconds = seconds
        self.cluster = cluster

    def call_with_retry(
        self, do: Callable[[], Any], fail: Callable[..., Any], *args: Any, **more: Any
    ) -> Any:
        """Return what ``do`` returns, as soon as it does.

        Raises:
            redis.exceptions.ConnectionError, redis.exceptions.TimeoutError: it did not within ``seconds``.
        """
        begin = told = time.monotonic()

        def failed(error: Exception, *count: int) -> None:
            nonlocal told
            watchdog.beat()  # a worker's main process may be the one that waits
            fail(error, *count)
            now = time.monotonic()
            if self.seconds is not None and (
                now - begin >= self.seconds or isinstance(error, redis.exceptions.AuthenticationError)
            ):
                raise error
            if now - told >= _LOG_INTERVAL:
                told = now
                logger.warning("The result store has not answered for %.0f s: %s", now - begin, _brief(error))

        return super().call_with_retry(lambda: _translated(do, self.cluster), failed, *args, **more)


def _refusal(error: redis.exceptions.RedisError, cluster: ClusterFile) -> NotAllowedError:
    if isinstance(error, redis.exceptions.AuthenticationError):
        return StoreLoginError(
            f"the result store refuses the password of {cluster.who}", next_step=cluster.renewal
        )
    return StoreRefusedError(
        f"{cluster.who} may not do that at the result store: {error}",
        next_step="in the inventory, a producer needs `results: true` to read results, `forget: true` to"
        " delete them, and `results: true` or `chords: true` to send chords; then make cluster-up",
    )


def _brief(error: Exception) -> str:
    """Return what an error says, without the whole state of each Sentinel's client that redis-py adds."""
    return str(error).partition(" : <")[0]


def _translated(do: Callable[[], Any], cluster: ClusterFile | None) -> Any:
    """Do it; raise what will pass as a connection's error: the next try then asks who is the master."""
    try:
        return do()
    except (redis.exceptions.AuthenticationError, redis.exceptions.NoPermissionError) as error:
        if cluster is None or isinstance(error, NotAllowedError):  # of a command within this one
            raise
        raise _refusal(error, cluster) from error
    except redis.exceptions.NoScriptError:  # redis-py loads the script and calls it again
        raise
    except redis.exceptions.ResponseError as error:
        reply = str(error).rpartition(_IN_PIPELINE)[2]
        if _PERMANENT.match(reply):
            raise
        raise NotNowError(reply) from error


class _ToMaster:
    """Part of a connection that asks Sentinel for the master whenever it connects.

    redis-py 8.1 asks when it takes a connection from its pool; a command that is repeated on one would go
    to the dead master for ever.
    """

    def send_packed_command(self, command: Any, check_health: bool = True) -> None:  # noqa: FBT001, FBT002
        """Send a command."""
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
    """An encrypted connection to a single server or to a Sentinel."""


class MasterConnection(_ToMaster, SentinelManagedConnection):
    """A connection to the master."""


class MasterSSLConnection(_ToMaster, _ClusterCAOnly, SentinelManagedSSLConnection):
    """An encrypted connection to the master."""


def client(
    cluster: ClusterFile,
    *,
    patience: float | None,
    decode_responses: bool = False,
    timeout: float | None = None,
) -> redis.Redis:
    """Return a client of the cluster's result store; it connects when it is used.

    ``patience`` is for how many seconds a command is repeated (None: as long as it takes; 0: not at all),
    ``timeout`` for how many seconds a server may be silent.
    """
    found = places(cluster)
    options: dict[str, Any] = {
        "username": found[0].username,
        "password": found[0].password,
        "socket_connect_timeout": min(timeout or _CONNECT_TIMEOUT, _CONNECT_TIMEOUT),
        "socket_timeout": timeout or _ANSWER_TIMEOUT,
        "socket_keepalive": True,
        "socket_keepalive_options": _KEEPALIVE,
        # Nothing of version 3 is needed, and with it redis-py asks for more than roles may.
        "protocol": 2,
    }
    if hasattr(redis, "DriverInfo"):
        # Redis 7.0 does not know the command by which a client would tell its version.
        options["driver_info"] = None
    if cluster.ca_file:
        # Certificates name the servers' addresses too, and a Sentinel tells nothing else.
        options |= {"ssl_ca_certs": cluster.ca_file, "ssl_cert_reqs": "required", "ssl_check_hostname": True}
    own: dict[str, Any] = {
        # Greenlets share a client, and each of them may be storing a result; redis-py's limit is 100.
        "max_connections": _MOST_CONNECTIONS,
        "db": found[0].database,
        "decode_responses": decode_responses,
        "retry": Patience(patience, cluster),
    }
    if cluster.result_master:
        return redis.Redis(connection_pool=_pool_of_master(cluster, found, options, own))
    return redis.Redis(
        connection_pool=ConnectionPool(
            connection_class=TLSConnection if cluster.ca_file else Connection,
            host=found[0].host,
            port=found[0].port,
            **options,
            **own,
        )
    )


def _pool_of_master(
    cluster: ClusterFile, found: list[Place], options: dict[str, Any], own: dict[str, Any]
) -> ConnectionPool:
    sentinels = Sentinel(  # type: ignore[no-untyped-call]
        [(place.host, place.port) for place in found],
        sentinel_kwargs={
            **options,
            "ssl": bool(cluster.ca_file),
            "socket_connect_timeout": min(options["socket_connect_timeout"], _SENTINEL_TIMEOUT),
            "socket_timeout": min(options["socket_timeout"], _SENTINEL_TIMEOUT),
            "retry": Patience(0, cluster),
        },
    )
    if cluster.ca_file:
        for sentinel in sentinels.sentinels:
            sentinel.connection_pool.connection_class = TLSConnection
    return SentinelConnectionPool(  # type: ignore[no-untyped-call]
        cluster.result_master,
        sentinels,
        connection_class=MasterSSLConnection if cluster.ca_file else MasterConnection,
        **options,
        **own,
    )


def ping(cluster: ClusterFile, timeout: float) -> None:
    """Ask the result store whether it is there; ``timeout`` is in seconds, and longer for a fail-over.

    Raises:
        redis.exceptions.RedisError: it did not answer, or refused the credentials.
    """
    patience = max(timeout, PATIENCE) if cluster.result_master else 0
    store = client(cluster, patience=patience, timeout=timeout)
    try:
        store.ping()
    finally:
        store.close()


def store_settings(cluster: ClusterFile) -> dict[str, Any]:
    """Return Celery's settings for the cluster's result store."""
    # Settings are printed and asked for: the password is in the cluster file alone.
    addresses = ";".join(f"redis://{place.host}:{place.port}/{place.database}" for place in places(cluster))
    return {
        "result_backend": f"{__name__}:Backend+{addresses}",
        "redbeat_redis_url": addresses,
        "clusterkit_cluster_file": cluster,
    }


def attach(app: Celery, cluster: ClusterFile) -> None:
    """Point ``app`` at the cluster's result store, and its schedule as well."""
    apps.hold(app, **store_settings(cluster))
    # RedBeat 2.4 keeps its client in this attribute. One that it makes for Sentinel itself would connect
    # anew, with a handshake, for every entry of the schedule, and give up when a master dies.
    app.redbeat_redis = client(cluster, patience=_patience(cluster), decode_responses=True)


def _patience(cluster: ClusterFile) -> float | None:
    return None if cluster.may_wait_for_broker else PATIENCE


class ResultConsumer(celery_redis.ResultConsumer):
    """Waits for results, through a fail-over too.

    Whatever happens to the connection, the wait goes on until its own timeout: all results waited for are
    looked up when the store is back, and every few seconds besides.
    """

    def __init__(self, *args: Any, **more: Any) -> None:
        super().__init__(*args, **more)
        self._lost_since: float | None = None
        self._looked = time.monotonic()

    def start(self, initial_task_id: str, **_: Any) -> None:
        """Subscribe to the first result."""
        with self._locked():
            self._pubsub = self._new_pubsub()
            self._consume_from(initial_task_id)

    def consume_from(self, task_id: str) -> None:
        """Subscribe to a result; without the store, when it is back: nobody who submits waits for that."""
        with self._locked():
            if self._lost_since is None:
                super().consume_from(task_id)
                return
            key = self._get_key_for_task(task_id)
            self._pending_unsubscribe.discard(key)
            self.subscribed_to.add(key)

    def on_wait_for_pending(self, result: Any, **more: Any) -> None:
        """Look up what is there already; without the store, when it is back."""
        if self._lost_since is None:
            try:
                super().on_wait_for_pending(result, **more)
            except self._connection_errors as error:
                self._lose(error)

    def drain_events(self, timeout: float | None = None) -> None:
        """Wait for messages, for ``timeout`` seconds; while the store is away, for it.

        Raises:
            redis.exceptions.ConnectionError: it has been away for longer than this role waits.
        """
        if self._lost_since is not None and not self._recovered():
            time.sleep(min(timeout or 1.0, 1.0))
            return
        super().drain_events(timeout)
        if time.monotonic() - self._looked >= _LOOK_INTERVAL:
            with self._locked(), self.reconnect_on_error():
                self._look()

    def _reconnect(self) -> None:
        """Note that the connection is lost: called by Celery, with the error at hand."""
        self._lose(None)

    def _lose(self, error: Exception | None) -> None:
        with self._locked():
            if self._lost_since is None:
                self._lost_since = time.monotonic()
                logger.info(
                    "The connection to the result store is lost: %s",
                    _brief(error) if error else "it was closed",
                )
            if self._pubsub is not None:
                with contextlib.suppress(*_AWAY, redis.exceptions.RedisError):
                    self._pubsub.close()
            self._pubsub = None

    def _recovered(self) -> bool:
        """Try once to subscribe again, and look up what came in between; tell whether it worked.

        Raises:
            redis.exceptions.ConnectionError: the store has been away for longer than this role waits.
        """
        with self._locked():
            if self._lost_since is None:  # another thread was first
                return True
            try:
                self.subscribed_to -= self._pending_unsubscribe
                self._pending_unsubscribe.clear()
                pubsub = self._new_pubsub()
                if self.subscribed_to:
                    pubsub.subscribe(*self.subscribed_to)
                self._pubsub = pubsub
                # After subscribing: what is stored from now on is told, what was before is found.
                self._look()
            except self._connection_errors as error:
                away = time.monotonic() - self._lost_since
                self._lose(error)
                patience = self.backend.patience
                # In gevent and eventlet one drainer serves all waits, and an error ends it for good.
                alone = not isinstance(self.drainer, greenletDrainer)
                if alone and patience is not None and away >= patience:
                    self._lost_since = time.monotonic()  # whoever waits again has patience again
                    raise redis.exceptions.ConnectionError(
                        f"the result store has not answered for {away:.0f} s: {_brief(error)}"
                    ) from error
                return False
            self._lost_since = None
            return True

    def _new_pubsub(self) -> Any:
        return self.backend.hasty_client.pubsub(ignore_subscribe_messages=True)

    def _look(self) -> None:
        """Look up every result that is waited for."""
        self._looked = time.monotonic()
        if not self.subscribed_to:
            return
        keys, unfinished = list(self.subscribed_to), {}
        for key, stored in zip(keys, self.backend.hasty_client.mget(keys), strict=True):
            meta = self._decode_result(stored) if stored else {"status": states.PENDING}
            if stored:
                self.on_state_change(meta, None)
            if meta["status"] not in states.READY_STATES:
                unfinished[self.backend._strip_prefix(key)] = meta["status"]  # noqa: SLF001 - Celery's own
        with contextlib.suppress(redis.exceptions.NoPermissionError):  # by a cluster of version 0.2.0
            for meta in self.backend.revoked_of(unfinished):
                self.on_state_change(meta, None)


def _ends(signature: Any) -> Iterator[Any]:
    """Yield the tasks with which ``signature`` ends: those that a chord around it counts."""
    if isinstance(signature, group):
        for task in signature.tasks:
            yield from _ends(maybe_signature(task))
    elif isinstance(signature, _chain):
        yield from _ends(maybe_signature(signature.tasks[-1]))
    elif isinstance(signature, chord):
        yield from _ends(signature.body)
    else:
        yield signature


def tasks_of(result: Any) -> Iterator[Any]:
    """Yield the results of all tasks of a group, those of groups in it, too."""
    for one in result.results:
        yield from tasks_of(one) if isinstance(one, ResultSet) else [one]


class Backend(celery_redis.SentinelBackend):
    """Celery's result backend on the cluster's result store.

    ``client`` repeats a command for as long as the role waits; ``hasty_client`` never does, for those who
    have to know at once that a connection was lost.
    """

    ResultConsumer = ResultConsumer

    @cached_property
    def _cluster(self) -> ClusterFile:
        cluster: ClusterFile = self.app.conf.clusterkit_cluster_file
        return cluster

    @cached_property
    def patience(self) -> float | None:
        """For how many seconds this role waits for the store; None: as long as it takes."""
        return _patience(self._cluster)

    @cached_property
    def hasty_client(self) -> redis.Redis:
        """A client whose commands fail at once when they fail."""
        return client(self._cluster, patience=0)

    def _create_client(self, **_: Any) -> redis.Redis:
        return client(self._cluster, patience=self.patience)

    def on_task_call(self, producer: Any, task_id: str) -> None:
        """Subscribe to the result of a task that is about to be sent, unless there are too many of them."""
        if getattr(producer, "subscribes", True):
            super().on_task_call(producer, task_id)

    def exception_safe_to_retry(self, exc: Exception) -> bool:
        """Whether Celery shall repeat what failed: no, the client has."""
        del exc
        return False

    def ensure(self, fun: Callable[..., Any], args: tuple[Any, ...], **_: Any) -> Any:
        """Call ``fun`` until it does what it should, for as long as this role waits."""
        return Patience(self.patience).call_with_retry(lambda: fun(*args), lambda *_: None)

    def iter_native(self, result: Any, **options: Any) -> Iterator[Any]:
        """Wait for a group's results, but for none that is ignored: it is None, as that of a single task."""
        for one in tasks_of(result):
            if one.ignored:
                one.on_ready(one)
        return super().iter_native(result, **options)  # type: ignore[no-any-return]

    def mget(self, keys: list[Any]) -> Any:
        """Return the values of ``keys``; only those who wait for results ask, and they go on without."""
        return self.hasty_client.mget(keys)

    def store_result(self, task_id: Any, result: Any, state: str, *args: Any, **options: Any) -> Any:
        """Store a state. A soft time limit that expires during the wait for the store does not replace it.

        Raises:
            Reject: the limit expired before the task could start; its message is requeued.
        """
        try:
            return super().store_result(task_id, result, state, *args, **options)
        except SoftTimeLimitExceeded as error:
            # The tracer's own write for `task_track_started`; a running task may report STARTED too.
            if state == states.STARTED and isinstance(result, dict) and result.keys() == {"pid", "hostname"}:
                raise Reject("the result store used up the soft time limit", requeue=True) from error
            if state not in {states.SUCCESS, states.FAILURE, states.RETRY}:  # progress of a running task
                raise
            return super().store_result(task_id, result, state, *args, **options)  # it expires only once

    def _store_result(
        self, task_id: Any, result: Any, state: str, traceback: Any = None, request: Any = None, **_: Any
    ) -> Any:
        """Store a result. Celery looks first whether a success is there, which nothing must replace.

        Another success may, so it needs no look: one answer of the store less for each task. So may any
        state of a later call that reuses the task id.

        Raises:
            ResultTooLargeError: it is; Celery makes that the task's failure.
        """
        if state == ABORTED:  # by whoever may not store results: `_get_task_meta_for` reads it
            self.note([revokes.ABORT + task_id])
            return result
        if state != states.SUCCESS:
            traceback = traceback and size_limits.shortened(str(traceback))
        if request and not hasattr(request, "get"):  # Celery accepts any object, such as a worker's `Request`
            request = Context(getattr(request, "request_dict", None) or vars(request))
        meta = self._get_result_meta(result=result, state=state, traceback=traceback, request=request)
        meta["task_id"] = bytes_to_str(task_id)
        stored = self.encode(meta)
        if (
            len(stored) > size_limits.LARGEST_MESSAGE
        ):  # with the task's arguments, and the ids of those it called
            size_limits.check_result(self.encode(result))
        key = self.get_key_for_task(task_id)
        if state == states.SUCCESS:
            self._set_with_state(key, stored, state)
        else:
            self.ensure(self._set_unless_succeeded, (key, stored, request or {}))
        return result

    def _set_unless_succeeded(self, key: Any, value: Any, request: Any) -> None:
        """Store a state by compare-and-set: a success may arrive while this write waits for the store."""
        while True:
            found = self.client.get(key)
            before = self.decode(found) if found else {"status": states.PENDING}
            if before["status"] == states.SUCCESS and not publish_ids.supersedes(request, before):
                return
            with self.client.pipeline(transaction=False) as commands:
                commands.eval(COMPARE_AND_SET, 1, key, found or b"", value, self.expires or 0)
                self._confirm(commands)
                answers = commands.execute()
            if answers[0]:
                self.check(answers)
                self.client.publish(key, value)
                return

    def _get_result_meta(
        self, result: Any, state: str, traceback: Any, request: Any, **options: Any
    ) -> dict[str, Any]:
        """Return the fields to store, with the identity of the publish and without hidden arguments."""
        meta: dict[str, Any] = super()._get_result_meta(result, state, traceback, request, **options)
        if request:
            meta |= publish_ids.marks(request)
            for field in ("args", "kwargs"):
                if meta.get(field) and (text := hidden_arguments.text(self.app, request, field)) is not None:
                    meta[field] = text
        return meta

    def prepare_exception(self, exc: Any, serializer: str | None = None) -> Any:
        """Return an exception as it is stored, none of its texts too long."""
        prepared = super().prepare_exception(exc, serializer)
        if isinstance(prepared, dict):
            prepared["exc_message"] = size_limits.short_arguments(prepared["exc_message"])
            prepared["exc_module"] = stored_module(prepared["exc_module"], prepared["exc_type"])
        return prepared

    def exception_to_python(self, exc: Any) -> Any:
        """Rebuild a stored exception, also one of the kit's whose class has moved to another module."""
        return super().exception_to_python(with_current_module(exc))

    def _get_task_meta_for(self, task_id: str) -> dict[str, Any]:
        """Return what is stored of a task, or that it was revoked or shall end."""
        task_id = bytes_to_str(task_id)
        with self.client.pipeline(transaction=False) as commands:
            commands.get(self.get_key_for_task(task_id))
            commands.zmscore(revokes.KEY, revokes.asked(task_id))
            try:
                stored, times = commands.execute()
            except redis.exceptions.NoPermissionError:  # by a cluster of version 0.2.0
                return dict(super()._get_task_meta_for(task_id))
        meta = self.decode_result(stored) if stored else {"status": states.PENDING, "result": None}
        return {**meta, **revokes.outcome(task_id, meta["status"], times)}

    def revoked_of(self, unfinished: dict[str, str]) -> Iterator[dict[str, Any]]:
        """Yield the results of those tasks, given with their states, that were revoked and run nowhere."""
        store, ids = self.hasty_client, list(unfinished)
        if not ids or not store.exists(revokes.KEY):
            return
        for begin in range(0, len(ids), revokes.PART):
            part = ids[begin : begin + revokes.PART]
            times = iter(store.zmscore(revokes.KEY, [note for one in part for note in revokes.asked(one)]))
            for one in part:
                meta = revokes.outcome(one, unfinished[one], list(islice(times, len(revokes.asked(one)))))
                if "result" in meta:
                    yield meta

    def note(self, names: list[str], seconds: int = 0) -> None:
        """Note that the tasks of these ``names`` must not run; keep that for so many ``seconds`` longer.

        Raises:
            NotAllowedError: this process's user may not revoke tasks.
        """
        try:
            for begin in range(0, len(names), revokes.PART):
                self.ensure(self._note, (revokes.notes(names[begin : begin + revokes.PART], seconds),))
        except redis.exceptions.NoPermissionError as error:
            raise NotAllowedError(
                f"{self._cluster.who} may not revoke or abort tasks",
                next_step="a producer with `revoke: true` in the inventory may; so may revoker.json, beside"
                " client.json (docs/howto/revoke.md)",
            ) from error

    def _note(self, notes: dict[str, float]) -> None:
        with self.client.pipeline(transaction=False) as commands:
            commands.zadd(revokes.KEY, notes, gt=True)  # never shorter than somebody else has noted
            self._confirm(commands)
            self.check(commands.execute())

    def _set(self, key: Any, value: Any, expires: int | None = None, channel: Any = None) -> None:
        with self.client.pipeline(transaction=False) as commands:
            commands.set(key, value, ex=(self.expires if expires is None else expires) or None)
            self._confirm(commands)
            # Published after the confirmation, so a result that a client has seen survives a failover.
            commands.publish(channel or key, value)
            self.check(commands.execute())

    def check(self, answers: list[Any]) -> None:
        """Raise unless the ``answers`` to a write show that a replica confirmed it, if there is one."""
        self._confirmed(answers[1:])

    def tell(self, request: Any, result: str, channel: str) -> None:
        """Store the result of a task, JSON already, and tell it on ``channel`` instead of its own."""
        fields = json.dumps({"status": states.SUCCESS, "task_id": request.id, **publish_ids.marks(request)})
        meta = f'{fields[:-1]}, "result": {result}}}'
        self.ensure(self._set, (self.get_key_for_task(request.id), meta, None, channel))

    def claim(self, key: str, as_what: bytes, task_id: str, channel: str) -> bool:
        """Have a task be ``as_what`` unless it is something else already; tell ``channel`` that it begins."""
        return bool(self.ensure(self._claim, (key, as_what, task_id, channel)))

    def _claim(self, key: str, as_what: bytes, task_id: str, channel: str) -> bool:
        with self.client.pipeline(transaction=False) as commands:
            commands.set(key, as_what, nx=True, ex=self.expires or None)
            commands.get(key)
            if channel:
                commands.publish(channel, f'{{"status": "STARTED", "task_id": "{task_id}"}}')
            return bool(commands.execute()[1] == as_what)

    def apply_chord(self, header_result_args: Any, body: Any, **options: Any) -> None:
        """Forget what was counted of an earlier run of this chord: a frozen one has the same ids each time.

        Celery does so only before the last part is sent, and misses those that are faster. After a failure it
        does not, so that the new run ends with the old error.

        Error callbacks of a chord around this one are not called by both: Celery gives them to this one as
        well, for with it the one around never ends (``chord_error_from_stack``).
        """
        for part in _ends(body):
            around = maybe_signature(part.options.get("chord"))
            if around and (callbacks := part.options.get("link_error")):
                others = [other for end in _ends(around) for other in end.options.get("link_error") or ()]
                part.options["link_error"] = [one for one in callbacks if one not in others]
        group_id = header_result_args[0]
        self.client.delete(*(self.get_key_for_group(group_id, kind) for kind in _COUNTED))
        super().apply_chord(header_result_args, body, **options)

    def chord_error_from_stack(self, callback: Any, exc: Exception | None = None) -> Any:
        """Fail a chord; if its body is a part of another chord, count it there, which Celery does not."""
        try:
            return super().chord_error_from_stack(callback, exc)
        finally:
            for part in _ends(callback):
                request = Context(part.options)
                request.id, request.group = request.get("task_id"), request.get("group_id")
                if request.chord:
                    self.on_chord_part_return(request, states.FAILURE, exc)

    def _set_chord_key(self, key: Any, value: Any) -> None:
        self.ensure(self._store, (key, value))

    def _store(self, key: Any, value: Any) -> None:
        with self.client.pipeline(transaction=False) as commands:
            commands.set(key, value, ex=self.chord_expires or None)
            self._confirm(commands)
            self.check(commands.execute())

    @property
    def _confirmation(self) -> list[tuple[Any, ...]]:
        """What lets the server wait until a replica has what was stored on this connection."""
        return [("WAIT", 1, _CONFIRM_TIMEOUT)] if self._cluster.result_master else []

    def _confirm(self, commands: Any) -> None:
        for command in self._confirmation:
            commands.execute_command(*command)

    def _confirmed(self, answers: list[Any]) -> None:
        if self._cluster.result_master and not answers[0]:
            raise NotConfirmedError("no replica of the result store has confirmed a write")

    @cached_property
    def _chord_part_return_script(self) -> Callable[..., Any]:
        return self._count_chord_part

    def _count_chord_part(self, keys: list[Any], args: list[Any], **_: Any) -> list[Any]:
        """Count a part of a chord; the last of what is returned is 1 for the part that calls back.

        When the master dies after the script and before its answer, the script runs again and finds the
        callback claimed, by itself: nobody would call back.

        Nor would anybody when the process that has claimed it is lost. So a part that comes again and finds
        the claim of another waits until that one has called back, or its claim has expired: after 6 s, or
        21 s once it has begun to publish (Celery 5.7's defaults).
        """
        while True:
            ready, more, size, claimed = self.ensure(self._run_chord_script, (keys, args))
            complete = size and ready == int(size) + int(more or 0)
            if not complete or claimed or self.client.get(keys[5]) == str(args[7]).encode():
                return [ready, more, size, int(bool(complete))]
            watchdog.beat()  # a worker's main process may be the one that waits
            time.sleep(_PAUSE)

    def _run_chord_script(self, keys: list[Any], args: list[Any]) -> Any:
        with self.client.pipeline(transaction=False) as commands:
            # As a text, not by its hash: a new master has not seen it yet.
            commands.eval(celery_redis.CHORD_PART_RETURN_LUA, len(keys), *keys, *args)
            self._confirm(commands)
            answer, *confirmed = commands.execute()
        self._confirmed(confirmed)
        return answer
