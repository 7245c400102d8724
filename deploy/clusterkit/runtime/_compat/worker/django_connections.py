"""Persistent database connections for Django tasks (the inventory key `keep_db_connections`).

Django closes and connects around each task as on stock Celery, so `connection_created` and custom backends
set up each task's session. Only the driver's connection is kept: it is reset, and waits in `_idle` or in
psycopg's pool. That needs PostgreSQL, because the other drivers have no command that resets a session.
"""

from __future__ import annotations

import contextlib
import functools
import math
import os
import sys
import time
from collections import defaultdict, deque
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from celery import signals
from celery.utils.log import get_logger

if TYPE_CHECKING:
    from collections.abc import Callable

logger = get_logger(__name__)

#: psycopg's default for the seconds that a client waits for a connection from a pool.
_POOL_TIMEOUT: Final = 30.0
#: Database alias -> the sessions that no task is using.
_idle: Final[dict[str, deque[_Session]]] = defaultdict(deque)
#: What a forked process has inherited. Finalizing these objects could end the parent's sessions.
_inherited: Final[list[Any]] = []


class _Session(NamedTuple):
    raw: Any
    parameters: dict[str, Any]
    isolation_level: Any
    close_at: float


def patch_connection_reuse() -> None:
    """Keep PostgreSQL connections for `CONN_MAX_AGE`, or in their pool. Django must be set up."""
    handler = _handler()
    if sys.modules["django"].VERSION < (4, 1) or not persistent_aliases():
        logger.warning("keep_db_connections has no effect: see docs/howto/django.md#keep-connections-open")
        return
    resolve_name("celery.fixups.django:DjangoWorkerFixup").close_database = lambda *_, **__: _release()
    for connection in map(handler.__getitem__, persistent_aliases()):
        if connection.settings_dict["OPTIONS"].get("pool"):
            _prepare_pool(connection)
    _release()
    while _pools():  # those that the app opened during its import have other options
        _pools().popitem()[1].close()
    wrapper = resolve_name("django.db.backends.postgresql.base:DatabaseWrapper")
    wrapper.get_new_connection = functools.partialmethod(_connect, wrapper.get_new_connection)
    os.register_at_fork(after_in_child=_abandon)
    signals.task_postrun.connect(_after_task)  # an app that sets Django up late lacks Celery's receiver


def persistent_aliases() -> list[str]:
    """Return the aliases of Django's PostgreSQL databases that have `CONN_MAX_AGE` or a pool."""
    aliases = []
    for alias, settings in sys.modules["django.conf"].settings.DATABASES.items():
        is_persistent = settings.get("CONN_MAX_AGE", 0) != 0 or (settings.get("OPTIONS") or {}).get("pool")
        with contextlib.suppress(Exception):  # an unused database may lack its driver
            if is_persistent and _handler()[alias].vendor == "postgresql":
                aliases.append(alias)
    return aliases


def close(connection: Any) -> None:
    """End a task's use of Django's ``connection``, even within ``atomic()``. Keep its session if possible."""
    connection.in_atomic_block, connection.atomic_blocks, connection.savepoint_ids = False, [], []
    session = vars(connection).pop("clusterkit_session", None)
    if session and session.raw is connection.connection:
        with contextlib.suppress(Exception):  # a lost session, an open transaction or a soft time limit
            _keep(connection, session)
    try:
        connection.close()
    except Exception as error:  # noqa: BLE001 - the session may be lost already
        logger.warning("Closing the database connection %r failed: %r", connection.alias, error)
    if connection.closed_in_transaction:
        connection.connection = None


def _handler() -> Any:
    return sys.modules["django.db"].connections


def _pools() -> dict[str, Any]:
    """Return Django's psycopg pools by database alias."""
    backend = sys.modules.get("django.db.backends.postgresql.base")
    pools: dict[str, Any] = getattr(backend.DatabaseWrapper, "_connection_pools", {}) if backend else {}
    return pools


def _release() -> None:
    for connection in _handler().all(initialized_only=True):
        if connection.connection is not None or connection.in_atomic_block:
            close(connection)


def _after_task(sender: Any, **_: Any) -> None:
    if not sender.request.is_eager:
        _release()


def _connect(connection: Any, connect: Callable[..., Any], parameters: dict[str, Any]) -> Any:
    """Return the driver's connection for Django's ``connection``: a healthy idle one, or else a new one."""
    session = _take(connection, parameters)
    if session is None:
        raw = connect(connection, parameters)
        session = _Session(raw, parameters, connection.isolation_level, connection.close_at or math.inf)
    connection.clusterkit_session, connection.isolation_level = session, session.isolation_level
    return session.raw


def _take(connection: Any, parameters: dict[str, Any]) -> _Session | None:
    while True:
        try:
            session = _idle[connection.alias].popleft()  # the oldest, so that all expire after a burst
        except IndexError:
            return None
        if session.parameters == parameters and time.monotonic() < session.close_at:
            with contextlib.suppress(connection.Database.Error), session.raw.cursor() as cursor:
                cursor.execute("SELECT 1")
                return session
        session.raw.close()


def _keep(connection: Any, session: _Session) -> None:
    # The finalizer of an unfinished `QuerySet.iterator()` would close its cursor during another task.
    if connection._named_cursor_idx:
        connection._named_cursor_idx = 0
        session.raw.close()
    elif time.monotonic() < session.close_at:  # never with a pool, whose `CONN_MAX_AGE` is 0
        _reset(session.raw)
        connection.connection = None
        _idle[connection.alias].append(session)


def _reset(raw: Any) -> None:
    raw.autocommit = True
    with raw.cursor() as cursor:
        cursor.execute("DISCARD ALL")
    if getattr(raw, "prepare_threshold", None) is not None:  # psycopg 3.3 does not notice every DISCARD
        raw._prepared.clear()


def _abandon() -> None:
    """In a new process, drop the parent's connections without a word to the database."""
    connections = _handler().all(initialized_only=True)
    raws = [connection.connection for connection in connections if connection.connection is not None]
    raws += [session.raw for idle in _idle.values() for session in idle]
    raws += [raw for pool in _pools().values() for raw in getattr(pool, "_pool", ())]
    _inherited.extend([*raws, *_pools().values()])
    for connection in connections:
        connection.connection = None
    _pools().clear()
    _idle.clear()
    # An open socket would keep a transaction alive after the parent's death. The driver still owns the
    # descriptor's number, so replace the socket instead of closing it.
    with open(os.devnull, "rb") as null:  # noqa: PTH123
        for raw in raws:
            with contextlib.suppress(Exception):  # closed, or a driver without a socket
                os.dup2(null.fileno(), raw.fileno(), inheritable=False)


def _prepare_pool(connection: Any) -> None:
    """Make a psycopg pool (3.3) reset sessions, and recover from a restart before its clients time out."""
    connection.settings_dict["CONN_HEALTH_CHECKS"] = True
    options = connection.settings_dict["OPTIONS"]
    own = {} if options["pool"] is True else options["pool"]

    def reset(raw: Any) -> None:
        _reset(raw)
        own.get("configure", connection._configure_connection)(raw)
        if own.get("reset"):
            own["reset"](raw)

    # The pause between attempts to reconnect doubles until the pool gives up, by default after 5 minutes.
    options["pool"] = {"reconnect_timeout": own.get("timeout", _POOL_TIMEOUT), **own, "reset": reset}
    with contextlib.suppress(ImportError):  # Django reports it
        _check_whole_pools()


@functools.cache
def _check_whole_pools() -> None:
    """Check all connections of a pool once one has failed.

    The pool would try one at a time, and pause for 1, 2, 4, 8 and 16 s. Five dead ones exceed its timeout.
    """
    pool_class = resolve_name("psycopg_pool:ConnectionPool")
    check = pool_class.check_connection

    def check_connection(raw: Any) -> None:
        try:
            check(raw)
        except Exception:
            if (pool := getattr(raw, "_pool", None)) is not None:  # None within `pool.check`
                pool.check()
            raise

    pool_class.check_connection = staticmethod(check_connection)
