"""Detects database work that a rollback could still undo, in Django and SQLAlchemy. Imports neither."""

from __future__ import annotations

import re
import sys
from contextvars import ContextVar
from typing import Any, Final
from weakref import WeakSet

from clusterkit.runtime._asyncio import django_threads
from clusterkit.runtime._compat import internals

#: A statement that changes data. A transaction that only reads is harmless, and may stream a loop's items.
_WRITE: Final = re.compile(
    r"(?:\s|--[^\n]*+|(?>/\*.*?\*/))*+"
    r"(?:(?:insert|update|delete|merge|replace|truncate|copy|call|exec|execute|do|create|alter|drop)\b"
    r"|with\b.*[()]\s*(?:insert|update|delete|merge)\b)",
    re.IGNORECASE | re.DOTALL,
)
#: The SQLAlchemy sessions that the running task has used. Reset it before each task.
sessions: Final[ContextVar[WeakSet[Any] | None]] = ContextVar("clusterkit_sessions", default=None)
#: The SQLAlchemy transactions in which the task has written since its first step.
_written: Final[ContextVar[WeakSet[Any]]] = ContextVar("clusterkit_written")


class Watch:
    """Finds uncommitted work in one run of a task."""

    def __init__(self) -> None:
        self._ignored: dict[str, int] = {}
        self._connections: list[Any] = []
        self._written: WeakSet[Any] = WeakSet()
        self._sessions: WeakSet[Any] = WeakSet()

    def ignore_open(self) -> None:
        """Disregard Django's transactions that are open now, such as the one around a test."""
        self._ignored = {connection.alias: _depth(connection) for connection in _django_connections()}

    def start(self) -> None:
        """Watch the calling thread or coroutine."""
        self._connections = _django_connections()
        self._sessions = _own_sessions()
        _written.set(self._written)
        track_sessions()
        _listen("sqlalchemy.engine", "Engine", "after_cursor_execute", _note_statement)

    def in_django(self) -> bool:
        """Return whether the task has opened a transaction in Django."""
        return any(
            _depth(connection) > self._ignored.get(connection.alias, 0) for connection in self._connections
        )

    def has_uncommitted(self) -> bool:
        """Return whether `in_django`, or whether SQLAlchemy has changes that are not committed."""
        return bool(
            (self._connections and self.in_django())
            or (self._written and any(transaction.is_active for transaction in self._written))
            or (self._sessions and any(map(_has_changes, self._sessions)))
        )


def track_sessions() -> None:
    """Note the use of SQLAlchemy's sessions from now on: a task may begin one before its first step."""
    _listen("sqlalchemy.orm", "Session", "after_transaction_create", _note_session)


def _listen(module: str, name: str, event: str, listener: Any) -> None:
    if target := getattr(sys.modules.get(module), name, None):
        events = sys.modules["sqlalchemy.event"]
        if not events.contains(target, event, listener):
            events.listen(target, event, listener)


def _own_sessions() -> WeakSet[Any]:
    if (known := sessions.get()) is None:
        known = WeakSet()
        sessions.set(known)
    return known


def _note_session(session: Any, _transaction: Any) -> None:
    _own_sessions().add(session)


def _note_statement(connection: Any, _cursor: Any, statement: str, *_: Any) -> None:
    written = _written.get(None)
    if written is None or not _WRITE.match(statement) or not connection.in_transaction():
        return
    if not internals.is_autocommit(connection):
        written.add(connection.get_transaction())


def _has_changes(session: Any) -> bool:
    return bool(session.new or session.deleted or any(map(session.is_modified, session.dirty)))


def _django_connections() -> list[Any]:
    return list(sys.modules["django.db"].connections.all()) if django_threads.is_in_use() else []


def _depth(connection: Any) -> int:
    """Return the number of open ``atomic()`` blocks. Manual transaction management counts as one."""
    if connection.in_atomic_block:
        return 1 + len(connection.savepoint_ids)
    return int(connection.connection is not None and not connection.autocommit)
