"""A Django app whose tasks report their database session. `$KEPT` is `age` (`CONN_MAX_AGE`) or `pool`."""

from __future__ import annotations

import asyncio
import os
from typing import Any

import dj_database_url
import psutil
from asgiref.sync import sync_to_async
from celery import Celery, signals
from django.db import connection, connections, transaction
from django.db.backends.signals import connection_created

#: More connections than psycopg's pool can find dead, one at a time, before it times out.
POOL_SIZE = 6
#: This module is also the project's settings. Health checks are off, as by default.
DATABASES = {
    "default": dj_database_url.config(conn_max_age=600),
    "brief": dj_database_url.config(conn_max_age=0),
    "sqlite": dj_database_url.parse("sqlite:///other.sqlite3", conn_max_age=600),
}
OPTIONS: dict[str, Any] = {"server_side_binding": True, "prepare_threshold": 2}
DATABASES["default"] |= {"OPTIONS": OPTIONS, "TIME_ZONE": "Asia/Tokyo"}
if os.environ["KEPT"] == "pool":
    DATABASES["default"] |= {"CONN_MAX_AGE": 0, "OPTIONS": OPTIONS | {"pool": {"min_size": POOL_SIZE}}}
os.environ["DJANGO_SETTINGS_MODULE"] = __name__
app = Celery("connectionapp")
app.conf.clusterkit_db_connections = 1  # an async task waits until the previous one has freed its connection


def value(query: str, alias: str = "default") -> Any:
    with connections[alias].cursor() as cursor:
        cursor.execute(query)
        return cursor.fetchone()[0] if cursor.description else None


def stream() -> int:
    """Open a server-side cursor, as `QuerySet.iterator()` does, and return the session."""
    connection.chunked_cursor().execute("SELECT 1")
    return session()


def session(alias: str = "default") -> int:
    """Return the process id of the database session."""
    return int(value("SELECT pg_backend_pid()", alias))


def leave_open(how: str) -> None:
    """Take a lock in a transaction, and do not end the transaction."""
    if how == "atomic":
        transaction.atomic().__enter__()
    elif how == "manual":
        transaction.set_autocommit(False)
    elif how == "driver":
        session()
        connection.connection.autocommit = False
        return
    else:
        value("BEGIN")
    value("SELECT pg_advisory_xact_lock(7)")


def change_session() -> list[str]:
    """Return the session's settings, then change them and leave a lock, tables and a prepared statement."""
    settings = [value(f"SHOW {name}") for name in ("search_path", "timezone", "app.setup")]
    value("SET search_path = tenant; SET timezone = 'UTC'; SET app.setup = 'changed'")
    for _ in range(4):
        value("SELECT pg_advisory_lock_shared(8)")
    for alias in ("default", "sqlite"):
        value("CREATE TEMPORARY TABLE scratch (id integer)", alias)
    return settings


def set_up_session(connection: Any, **_: Any) -> None:
    if connection.alias == "default":
        value("SET app.setup = 'done'")


connection_created.connect(set_up_session)


def is_in_transaction() -> bool:
    session()
    return bool(connection.in_atomic_block or connection.connection.info.transaction_status)


def call_eagerly() -> int:
    """Run a task within a transaction, which must survive that."""
    with transaction.atomic():
        before = value("SELECT txid_current()")
        app.tasks["session"].apply()
        return int(value("SELECT txid_current()") - before)


def fork() -> list[int]:
    """Return the sessions of this process, of a child, and of this process again."""
    before, (reader, writer) = session(), os.pipe()
    if not (child := os.fork()):
        try:
            os.write(writer, str(session()).encode())
            connections.close_all()
        finally:
            os._exit(0)
    os.close(writer)
    os.waitpid(child, 0)
    with os.fdopen(reader) as answer:
        return [before, int(answer.read()), session()]


def shared_sockets() -> list[int]:
    """Return the local ports of the database connections that both this process and its parent have."""
    port = int(DATABASES["default"]["PORT"])
    own, parents = (
        {
            connection.laddr.port
            for connection in psutil.Process(pid).net_connections()
            if connection.laddr and connection.raddr and connection.raddr.port == port
        }
        for pid in (os.getpid(), os.getppid())
    )
    session()
    assert parents
    return sorted(own & parents)


def _register(function: Any) -> None:
    async def in_orm_thread(*arguments: Any) -> Any:
        assert connection.vendor  # as the ORM does on the event loop
        return await sync_to_async(function)(*arguments)

    async def in_any_thread(*arguments: Any) -> Any:
        return await asyncio.to_thread(function, *arguments)

    app.task(name=function.__name__)(function)
    app.task(name=f"async.{function.__name__}")(in_orm_thread)
    app.task(name=f"to_thread.{function.__name__}")(in_any_thread)


for each in (
    session,
    stream,
    change_session,
    leave_open,
    is_in_transaction,
    call_eagerly,
    fork,
    shared_sockets,
):
    _register(each)


@app.task(name="exit")  # type: ignore[untyped-decorator]
def exit_once() -> None:
    """Make the worker replace this pool process."""
    if not exit_once.request.delivery_info["redelivered"]:
        os._exit(1)


@signals.worker_ready.connect  # type: ignore[untyped-decorator]
def connect_in_main_process(**_: Any) -> None:
    """Hold a connection in the process that forks, as a result backend in the database does."""
    if os.environ.get("CONNECT_IN_MAIN"):
        session()
