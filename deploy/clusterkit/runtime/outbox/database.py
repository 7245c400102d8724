"""The outbox tables, and SQL execution through either SQLAlchemy or Django."""

from __future__ import annotations

import inspect
import re
from typing import TYPE_CHECKING, Any, Final

from kombu.utils.imports import symbol_by_name

from clusterkit.runtime.errors import BadInputError

if TYPE_CHECKING:
    import sqlalchemy

__all__ = ["add_tables"]

#: The table of unsent messages.
MESSAGES: Final = "clusterkit_outbox"
#: The table whose single row is the active relay's lease.
RELAY: Final = "clusterkit_outbox_relay"

ADD: Final = f"""
    INSERT INTO {MESSAGES}
        (task_id, task, ordering_key, exchange, routing_key, priority, head, body, added_at)
    VALUES (:task_id, :task, :ordering_key, :exchange, :routing_key, :priority, :head, :body, :added_at)
"""


def add_tables(metadata: sqlalchemy.MetaData) -> None:
    """Add the outbox tables to an application's SQLAlchemy `metadata`, for `create_all` or Alembic."""
    from sqlalchemy import BigInteger, Column, Float, Integer, LargeBinary, Table, Text  # noqa: PLC0415

    number = BigInteger().with_variant(Integer, "sqlite")  # SQLite auto-increments only INTEGER
    Table(
        MESSAGES,
        metadata,
        Column("id", number, primary_key=True, autoincrement=True),
        Column("task_id", Text, nullable=False),
        Column("task", Text, nullable=False),
        Column("ordering_key", Text),
        Column("exchange", Text, nullable=False),
        Column("routing_key", Text, nullable=False),
        Column("priority", Integer, nullable=False),
        Column("head", LargeBinary, nullable=False),
        Column("body", LargeBinary, nullable=False),
        Column("added_at", Float(53), nullable=False),
        sqlite_autoincrement=True,  # never reuse the id of a deleted row
    )
    Table(
        RELAY,
        metadata,
        Column("id", Integer, primary_key=True, autoincrement=False),
        Column("holder", Text, nullable=False),
        Column("counter", BigInteger, nullable=False),
    )


def find(location: str) -> Any:
    """Resolve the inventory's `outbox` setting to a SQLAlchemy engine or a Django database alias.

    Raises:
        BadInputError: There is no such engine, or the Django project has not installed the outbox app.
    """
    kind, _, name = location.partition(":")
    if kind == "django":
        import django  # noqa: PLC0415 - optional dependency

        django.setup()
        if not django.apps.apps.is_installed("clusterkit.runtime.outbox"):
            raise BadInputError(
                "the Django project has no outbox",
                next_step="add 'clusterkit.runtime.outbox' to INSTALLED_APPS, and run manage.py migrate",
            )
        return name or "default"
    try:
        target = symbol_by_name(location)
    except (ImportError, AttributeError, ValueError) as error:
        raise BadInputError(
            f"the outbox has no database at {location!r}: {error}",
            next_step="set `outbox` in the inventory to a SQLAlchemy engine (module:name) or to django",
        ) from error
    if not hasattr(target, "begin") or hasattr(target, "sync_engine"):
        raise BadInputError(
            f"{location!r} is a {type(target).__name__}, and the outbox needs an engine",
            next_step="set `outbox` in the inventory to an engine from sqlalchemy.create_engine();"
            " async engines are not supported",
        )
    return target


def run(using: Any, sql: str, **values: Any) -> Any:
    """Execute `sql`. Return the selected rows, or the number of changed rows for a write statement.

    `using` is a SQLAlchemy session, connection or engine, or a Django database alias. The statement is
    committed at once if `using` is an engine, or a Django alias with no open transaction.

    Raises:
        BadInputError: `using` is asynchronous.
    """
    if isinstance(using, str):
        return _through_django(using, sql, values)
    from sqlalchemy import Engine, text  # noqa: PLC0415 - optional dependency

    if isinstance(using, Engine):
        with using.begin() as connection:
            return run(connection, sql, **values)
    result = using.execute(text(sql), values)
    if inspect.iscoroutine(result):
        result.close()
        raise BadInputError(
            "the outbox does not support an asynchronous session",
            next_step="await session.run_sync(lambda session: outbox.add(signature, session))",
        )
    return result.all() if result.returns_rows else result.rowcount


def _through_django(name: str, sql: str, values: dict[str, Any]) -> Any:
    from django.db import Error, connections  # noqa: PLC0415 - optional dependency

    connection = connections[name]
    names = re.findall(r":(\w+)", sql)
    try:
        with connection.cursor() as cursor:
            cursor.execute(re.sub(r":\w+", "%s", sql), [values[each] for each in names])
            return cursor.fetchall() if cursor.description else cursor.rowcount
    except Error:
        if not connection.in_atomic_block:
            connection.close()  # it may be broken; the next statement reconnects
        raise
