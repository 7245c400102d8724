"""Persistent database connections for Django tasks (the inventory key `keep_db_connections`).

Each task is treated as Django treats a request: `CONN_MAX_AGE` or the pool decides what stays open, and a
kept connection is checked before its first use. A connection belongs to a thread. The main thread, which runs
the tasks of prefork and solo, keeps its own. Other threads and greenlets are short-lived or numerous, so
they put theirs aside after each task, for the next task that uses the database.
"""

from __future__ import annotations

import _thread
import asyncio
import contextlib
import functools
import os
import sys
import threading
from collections import deque
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any, Final

from celery import signals
from celery.utils.log import get_logger

if TYPE_CHECKING:
    from collections.abc import Callable

logger = get_logger(__name__)

#: psycopg's default for the seconds that a client waits for a connection from a pool.
_POOL_TIMEOUT: Final = 30.0
#: Database alias -> the open connections that no thread has. Empty unless the patch is applied.
_idle: Final[dict[str, deque[Any]]] = {}
#: What a forked process has inherited. Finalizing these objects could end the parent's sessions.
_inherited: Final[list[Any]] = []


def patch_connection_reuse() -> None:
    """Replace Celery's closing of database connections with Django's rules. Django must be set up."""
    if sys.modules["django"].VERSION < (4, 1):
        logger.warning("keep_db_connections has no effect: it needs the health checks of Django 4.1 or later")
        return
    resolve_name("celery.fixups.django:DjangoWorkerFixup").close_database = lambda *_, **__: None
    handler = _handler()
    for alias, settings in handler.settings.items():
        _idle[alias] = deque()
        settings["CONN_HEALTH_CHECKS"] = True
        if settings["OPTIONS"].get("pool") and handler[alias].vendor == "postgresql":
            _prepare_pool(settings["OPTIONS"])
    # Those that the app opened during its import have no health checks.
    for connection in handler.all(initialized_only=True):
        _close(connection)
    while _pools():
        _pools().popitem()[1].close()
    handler.create_connection = functools.partial(_reuse, handler.create_connection)
    os.register_at_fork(after_in_child=_abandon)
    signals.task_prerun.connect(_before_task)
    signals.task_postrun.connect(_after_task)


def release() -> None:
    """End a task's use of the current thread's connections. Do nothing unless connections are kept."""
    if not _idle:
        return
    handler = _handler()
    for connection in handler.all(initialized_only=True):
        _check(connection)
        is_persistent = connection.settings_dict["CONN_MAX_AGE"] != 0 and connection.alias in _idle
        if is_persistent and threading.get_ident() != threading.main_thread().ident:
            del handler[connection.alias]
            if connection.connection is not None:
                _idle[connection.alias].append(connection)


def _handler() -> Any:
    return sys.modules["django.db"].connections


def _pools() -> dict[str, Any]:
    """Return Django's psycopg pools by database alias."""
    backend = sys.modules.get("django.db.backends.postgresql.base")
    pools: dict[str, Any] = getattr(backend.DatabaseWrapper, "_connection_pools", {}) if backend else {}
    return pools


def _before_task(sender: Any, **_: Any) -> None:
    """Check the connections that were used between tasks. A receiver may have prepared one for this task."""
    if not sender.request.is_eager:
        for connection in _handler().all(initialized_only=True):
            _check(connection)


def _after_task(sender: Any, **_: Any) -> None:
    if not sender.request.is_eager:
        release()


def _reuse(create: Callable[[str], Any], alias: str) -> Any:
    """Return an idle connection, or else a new one. Django calls this when a thread first needs ``alias``."""
    idle = _idle.get(alias)
    # A coroutine cannot query, and would never give the connection back.
    while idle and asyncio._get_running_loop() is None:
        try:
            connection = idle.popleft()  # the oldest, so that all of them expire after a burst
        except IndexError:  # another thread was faster
            break
        connection._thread_ident = _thread.get_ident()
        _check(connection)
        if connection.connection is not None:
            return connection
    return create(alias)


def _check(connection: Any) -> None:
    """Close ``connection`` unless the next task may use it. Django checks its health at the next query."""
    if connection.connection is None and not connection.in_atomic_block:
        return
    try:
        if connection.in_atomic_block or _has_transaction(connection):
            _close(connection)
        connection.close_if_unusable_or_obsolete()
    except Exception:  # noqa: BLE001 - each driver has its own errors for a lost session
        _close(connection)
    connection.health_check_done = False


def _has_transaction(connection: Any) -> bool:
    """Return whether a transaction or query is open that Django does not know of, as after a raw ``BEGIN``.

    That includes the one that the next query would open, if a task has turned the driver's autocommit off.
    Only PostgreSQL's drivers can tell. With other drivers, reset a connection that has been used.
    """
    raw = connection.connection
    if connection.vendor == "postgresql":
        return bool(raw.info.transaction_status) or raw.autocommit != connection.autocommit  # 0 is idle
    if connection.health_check_done:
        raw.rollback()
        connection._set_autocommit(connection.autocommit)
    return False


def _close(connection: Any) -> None:
    """Close ``connection``, and forget any ``atomic()`` block that a task has left open."""
    connection.in_atomic_block, connection.atomic_blocks, connection.savepoint_ids = False, [], []
    try:
        connection.close()
    except Exception as error:  # noqa: BLE001 - the session may be lost already
        logger.warning("Closing the database connection %r failed: %r", connection.alias, error)
    if connection.closed_in_transaction:
        connection.connection = None


def _abandon() -> None:
    """In a new process, drop the parent's connections without a word to the database."""
    connections = [one for idle in _idle.values() for one in idle] + _handler().all(initialized_only=True)
    raws = [one.connection for one in connections if one.connection is not None]
    raws += [raw for pool in _pools().values() for raw in getattr(pool, "_pool", ())]
    _inherited.extend([*raws, *_pools().values()])
    for connection in connections:
        connection.connection = None
    _pools().clear()
    for idle in _idle.values():
        idle.clear()
    # An open socket would keep a transaction alive after the parent's death. The driver still owns the
    # descriptor's number, so replace the socket instead of closing it.
    with open(os.devnull, "rb") as null:  # noqa: PTH123
        for raw in raws:
            with contextlib.suppress(Exception):  # closed, or a driver without a socket
                os.dup2(null.fileno(), raw.fileno(), inheritable=False)


def _prepare_pool(options: dict[str, Any]) -> None:
    """Make a psycopg pool (3.3) recover from a database restart before its clients time out."""
    # The pause between attempts to reconnect doubles until the pool gives up, by default after 5 minutes.
    own = {} if options["pool"] is True else options["pool"]
    options["pool"] = {"reconnect_timeout": own.get("timeout", _POOL_TIMEOUT), **own}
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
