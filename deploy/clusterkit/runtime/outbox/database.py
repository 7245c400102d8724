"""The outbox's tables, and the few statements that use them: the same through SQLAlchemy and Django."""

from __future__ import annotations

import inspect
import re
from typing import TYPE_CHECKING, Any, Final

from kombu.utils.imports import symbol_by_name

from clusterkit.runtime.errors import BadInputError

if TYPE_CHECKING:
    import sqlalchemy

__all__ = ["add_tables"]

#: Messages that are to be sent. `models` has the same columns for Django.
MESSAGES: Final = "clusterkit_outbox"
#: One row: which relay sends them.
RELAY: Final = "clusterkit_outbox_relay"

ADD: Final = f"""
    INSERT INTO {MESSAGES}
        (task_id, task, ordering_key, exchange, routing_key, priority, head, body, added_at)
    VALUES (:task_id, :task, :ordering_key, :exchange, :routing_key, :priority, :head, :body, :added_at)
"""


def add_tables(metadata: sqlalchemy.MetaData) -> None:
    """Add the outbox's tables to an application's, for `create_all` or a migration of Alembic."""
    from sqlalchemy import BigInteger, Column, Float, Integer, LargeBinary, Table, Text  # noqa: PLC0415

    number = BigInteger().with_variant(Integer, "sqlite")  # which counts up no other type by itself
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
        sqlite_autoincrement=True,  # or it would give a deleted row's number to another
    )
    Table(
        RELAY,
        metadata,
        Column("id", Integer, primary_key=True, autoincrement=False),
        Column("holder", Text, nullable=False),
        Column("counter", BigInteger, nullable=False),
    )


def find(place: str) -> Any:
    """Return the database at ``place``, as the inventory names it: what `run` takes.

    Raises:
        BadInputError: there is none, or Django's project does not have the outbox.
    """
    kind, _, name = place.partition(":")
    if kind == "django":
        import django  # noqa: PLC0415 - a project with SQLAlchemy has none

        django.setup()
        if not django.apps.apps.is_installed("clusterkit.runtime.outbox"):
            raise BadInputError(
                "the Django project has no outbox",
                next_step="add 'clusterkit.runtime.outbox' to INSTALLED_APPS, and run manage.py migrate",
            )
        return name or "default"
    try:
        found = symbol_by_name(place)
    except (ImportError, AttributeError, ValueError) as error:
        raise BadInputError(
            f"the outbox has no database at {place!r}: {error}",
            next_step="`outbox` in the inventory is where SQLAlchemy's engine is, as module:name, or django",
        ) from error
    if not hasattr(found, "begin") or hasattr(found, "sync_engine"):
        raise BadInputError(
            f"{place!r} is a {type(found).__name__}, and the outbox needs an engine",
            next_step="name one that sqlalchemy.create_engine made",
        )
    return found


def run(using: Any, sql: str, **values: Any) -> Any:
    """Run a statement on ``using``, and return its rows; of one that has none, how many it changed.

    ``using`` is a session, connection or engine of SQLAlchemy, or the name of one of Django's databases. An
    engine, and Django outside of a transaction, commit at once.

    Raises:
        BadInputError: ``using`` is asynchronous.
    """
    if isinstance(using, str):
        return _through_django(using, sql, values)
    from sqlalchemy import Engine, text  # noqa: PLC0415 - a project with Django has none

    if isinstance(using, Engine):
        with using.begin() as connection:
            return run(connection, sql, **values)
    result = using.execute(text(sql), values)
    if inspect.iscoroutine(result):
        result.close()
        raise BadInputError(
            "the outbox cannot wait for an asynchronous session",
            next_step="await session.run_sync(lambda session: outbox.add(signature, session))",
        )
    return result.all() if result.returns_rows else result.rowcount


def _through_django(name: str, sql: str, values: dict[str, Any]) -> Any:
    from django.db import Error, connections  # noqa: PLC0415 - a project with SQLAlchemy has none

    connection = connections[name]
    names = re.findall(r":(\w+)", sql)
    try:
        with connection.cursor() as cursor:
            cursor.execute(re.sub(r":\w+", "%s", sql), [values[each] for each in names])
            return cursor.fetchall() if cursor.description else cursor.rowcount
    except Error:
        if not connection.in_atomic_block:
            connection.close()  # it may be lost; the next statement gets another
        raise
