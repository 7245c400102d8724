"""Manages the threads, and so the database connections, in which async tasks run Django's ORM.

A Django connection belongs to a thread. Celery closes only those of the pool's threads, but an async task
queries from other threads. asgiref, which runs the queries, has a single one for the whole process unless a
thread-sensitive context is set. Only recent versions of asgiref accept an executor for such a context, so
`TaskThread` registers itself in asgiref's class attributes.
"""

from __future__ import annotations

import functools
import queue
import sys
import threading
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from typing import TYPE_CHECKING, Any, Final

from celery.utils.log import get_logger

from clusterkit.runtime.errors import BadInputError

if TYPE_CHECKING:
    from collections.abc import Callable

    from celery import Celery

    _Calls = queue.SimpleQueue[tuple[Future[Any], Callable[[], Any]] | None]

logger = get_logger(__name__)

#: The Celery setting that limits how many async tasks of a process are connected to a database at once.
SETTING: Final = "clusterkit_db_connections"
#: A fifth of PostgreSQL's default `max_connections`: two hosts fit, even with two releases running on each.
DEFAULT_LIMIT: Final = 20
#: Seconds after which a wait for a connection is logged, and between checks whether the task was cancelled.
_LONG_WAIT: Final = 5.0


def limit_of(app: Celery) -> int:
    """Return the value of `SETTING`. Raise `BadInputError` if it is invalid."""
    limit = app.conf.get(SETTING, DEFAULT_LIMIT)
    if type(limit) is not int or limit < 1:
        raise BadInputError(
            f"the Celery setting {SETTING} must be a whole number of at least 1, not {limit!r}",
            next_step="correct it in the app; see docs/howto/frameworks.md#use-djangos-orm-in-async-tasks",
        )
    return limit


def is_in_use() -> bool:
    """Return whether the app has set up Django."""
    return "django.db" in sys.modules and sys.modules["django.conf"].settings.configured


def _open_connections() -> list[Any]:
    """Return the database connections that the current thread has open."""
    handler = sys.modules["django.db"].connections
    # Django 4.1 can skip unused databases, whose driver may be missing.
    used = {"initialized_only": True} if sys.modules["django"].VERSION >= (4, 1) else {}
    return [connection for connection in handler.all(**used) if connection.connection is not None]


def _close_connections() -> None:
    for connection in _open_connections():
        try:
            connection.close()
        except Exception as error:  # noqa: BLE001 - the session may be lost already
            logger.warning("Closing the database connection %r failed: %r", connection.alias, error)


class ClosingThreads(ThreadPoolExecutor):
    """The threads of ``asyncio.to_thread``. All tasks share them, so each call closes its connections."""

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        """Schedule the call."""

        def call() -> Any:
            try:
                return fn(*args, **kwargs)
            finally:
                if is_in_use():
                    _close_connections()

        return super().submit(call)


class TaskThread(Executor):
    """Runs the ``sync_to_async`` calls of the task ``owner`` in one thread, which starts at the first call.

    The thread holds one of ``permits`` during a call, and for as long as it has a connection open.
    """

    def __init__(self, owner: str, permits: threading.Semaphore) -> None:
        self._owner, self._permits = owner, permits
        self._lock = threading.Lock()
        self._calls: _Calls | None = None
        self._has_task_ended = False

    def activate(self) -> None:
        """Send the thread-sensitive calls of the current context, and of its copies, to this thread."""
        from asgiref.sync import SyncToAsync, ThreadSensitiveContext  # noqa: PLC0415 - comes with Django

        context = ThreadSensitiveContext()
        SyncToAsync.thread_sensitive_context.set(context)
        executors: Any = SyncToAsync.context_to_thread_executor
        executors[context] = self

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        """Schedule the call. If the task has ended, as its background work may find, use a new thread."""
        future: Future[Any] = Future()
        with self._lock:
            if self._calls is None:
                calls: _Calls = queue.SimpleQueue()
                threading.Thread(target=self._serve, args=(calls,), name="sync_to_async", daemon=True).start()
                self._calls = calls
            self._calls.put((future, functools.partial(fn, *args, **kwargs)))
        if self._has_task_ended:
            self.end()
        return future

    def end(self) -> None:
        """Close the connections and end the thread, after the scheduled calls. Does not block."""
        with self._lock:
            self._has_task_ended = True
            if self._calls is not None:
                self._calls.put(None)
                self._calls = None

    def _serve(self, calls: _Calls) -> None:
        has_permit = False
        try:
            for future, function in iter(calls.get, None):
                has_permit = has_permit or self._acquire(future)
                if future.set_running_or_notify_cancel():
                    try:
                        future.set_result(function())
                    except BaseException as error:  # noqa: BLE001 - the coroutine gets it
                        future.set_exception(error)
                if has_permit and not _open_connections():
                    has_permit = False
                    self._permits.release()
            _close_connections()
        finally:
            if has_permit:
                self._permits.release()

    def _acquire(self, future: Future[Any]) -> bool:
        """Wait for a permit and return True, or return False if ``future`` is cancelled meanwhile."""
        is_logged = False
        while not self._permits.acquire(timeout=_LONG_WAIT):
            if future.cancelled():
                return False
            if not is_logged:
                is_logged = True
                logger.warning(
                    "Task %s waits for a database connection: other tasks hold all that %s allows."
                    " See docs/howto/frameworks.md#use-djangos-orm-in-async-tasks",
                    self._owner,
                    SETTING,
                )
        return True
