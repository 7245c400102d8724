"""Waits for any number of results with one thread, which reads them in batches.

A wait is read again after a tenth of its age, so polling adds about that much to a task's time. Unlike a
subscription, polling needs no recovery after a failover, and works with the app's own result backend.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from typing import Any, Final

import redis.exceptions
from celery import states
from celery.result import ResultSet

from clusterkit.runtime.compat import internals
from clusterkit.runtime.compat.results.redis_client import CONNECTION_ERRORS
from clusterkit.runtime.compat.results.result_consumer import remember
from clusterkit.runtime.core.store.backend import Backend, tasks_of
from clusterkit.runtime.core.store.connection import RETRY_INTERVAL

#: The seconds between two reads of a wait: the least for the result store, for other backends, and the most.
_SHORTEST, _SHORTEST_ELSEWHERE, _LONGEST = 0.005, 0.1, 0.5
_AGE_FRACTION: Final = 0.1
#: Seconds for each unfinished result before a wait is read again, so that a large group leaves the CPU idle.
_PAUSE_PER_RESULT: Final = 0.000_1
#: The most seconds by which many waits postpone each other's reads.
_LONGEST_PAUSE: Final = 0.05
#: The results in one read. The store serves other clients between reads.
_BATCH: Final = 200
#: Seconds without a wait after which the thread ends.
_IDLE: Final = 5.0


def _tasks(result: Any) -> list[Any]:
    return [*tasks_of(result)] if isinstance(result, ResultSet) else [result]


def _predecessors(result: Any) -> list[Any]:
    """Return the results of the tasks before ``result`` in its chain, the earliest first."""
    steps = []
    while (result := getattr(result, "parent", None)) is not None:
        steps.append(result)
    return [task for step in reversed(steps) for task in _tasks(step)]


class Wait:
    """One wait for ``result``. With ``propagate``, it ends when a member or a task before it has failed."""

    def __init__(self, result: Any, *, propagate: bool) -> None:
        self.result, self._propagate = result, propagate
        self._own = [task for task in _tasks(result) if not task.ignored]
        self._before = _predecessors(result) if propagate and self._own else []
        self._failed: Any = None
        #: An error of reading the results, as opposed to a task's error.
        self.error: BaseException | None = None
        self.started_at = self.due_at = time.monotonic()
        self.notify: Callable[[], object] = lambda: None

    @property
    def unfinished(self) -> list[Any]:
        """The results that the last `is_over` found to have no final state."""
        return [*self._own, *self._before]

    def is_over(self) -> bool:
        """Return whether the results' cached states are enough for `value`."""
        for results in (self._before, self._own):
            metas = [(task, internals.cached_state(task)) for task in results]
            results[:] = [task for task, meta in metas if not meta]
            failed = (task for task, meta in metas if meta and meta["status"] in states.PROPAGATE_STATES)
            if self._propagate and self._failed is None:
                self._failed = next(failed, None)
        return self.error is not None or self._failed is not None or not self._own

    def value(self) -> Any:
        """Return or raise what ``result.get()`` would. Call this when the wait is over."""
        if self.error is not None:
            raise self.error
        if self._failed is not None:
            self._failed.get(follow_parents=False, disable_sync_subtasks=False)
            raise internals.cached_value(self._failed)  # `get` has returned, because the result is ignored
        return _value(self.result)


def _value(result: Any) -> Any:
    if isinstance(result, ResultSet):
        return [_value(member) for member in result.results or ()]
    return None if result.ignored else internals.cached_value(result)


class _Reader:
    """The waits for the results in one store. ``store`` is None for the apps' own backends."""

    def __init__(self, key: tuple[int, int], store: Backend | None) -> None:
        self._key, self._store = key, store
        self._shortest = _SHORTEST if store else _SHORTEST_ELSEWHERE
        self.waits: set[Wait] = set()
        self.has_news = threading.Event()
        self._lost_at: float | None = None

    def run(self) -> None:
        while True:
            self.has_news.clear()
            now, waits = time.monotonic(), self.waits.copy()
            if due := [wait for wait in waits if wait.due_at <= now]:
                self._serve(due)
            # Further waits become due meanwhile, and share the next read.
            time.sleep(self._shortest + min(len(waits) * _PAUSE_PER_RESULT, _LONGEST_PAUSE))
            next_at = min((wait.due_at for wait in self.waits.copy()), default=time.monotonic() + _IDLE)
            self.has_news.wait(next_at - time.monotonic())
            with _lock():
                if not self.waits and not self.has_news.is_set():
                    _readers.pop(self._key, None)
                    return

    def _serve(self, due: list[Wait]) -> None:
        try:
            self._read([(wait, task) for wait in due for task in wait.unfinished])
            self._lost_at = None
        except Exception as error:  # noqa: BLE001 - raised in the waits
            self._on_error(due, error)
        now = time.monotonic()
        for wait in due:
            if wait.is_over():
                self.waits.discard(wait)
                wait.notify()
            else:
                pause = min((now - wait.started_at) * _AGE_FRACTION, _LONGEST)
                wait.due_at = now + max(pause, len(wait.unfinished) * _PAUSE_PER_RESULT)
        if self._lost_at is not None:
            time.sleep(RETRY_INTERVAL)

    def _on_error(self, due: list[Wait], error: Exception) -> None:
        now, limit = time.monotonic(), self._store and self._store.retry_timeout
        is_lost = isinstance(error, CONNECTION_ERRORS)
        if not is_lost or isinstance(error, redis.exceptions.AuthenticationError):
            for wait in due:
                wait.error = error
            return
        self._lost_at = self._lost_at or now
        for wait in due:
            if limit and (outage := now - max(self._lost_at, wait.started_at)) >= limit:
                wait.error = redis.exceptions.ConnectionError(
                    f"cannot get the task's result: the result store has been unreachable for {outage:.0f} s"
                    f" ({error}). The task is not cancelled; wait again when the result store is back"
                )

    def _read(self, awaited: list[tuple[Wait, Any]]) -> None:
        store = self._store
        for start in range(0, len(awaited), _BATCH):
            batch, unfinished = awaited[start : start + _BATCH], dict[str, str]()
            values = store.mget([store.get_key_for_task(task.id) for _, task in batch]) if store else None
            for number, (wait, task) in enumerate(batch):
                try:
                    if values is None:
                        task.ready()  # caches a final state
                        continue
                    stored = values[number]
                    meta = task.backend.decode_result(stored) if stored else {"status": states.PENDING}
                    remember(task, meta)
                    if meta["status"] not in states.READY_STATES:
                        unfinished[task.id] = meta["status"]
                except Exception as error:  # noqa: BLE001 - affects only this wait
                    wait.error = error
            if store and (revoked := {meta["task_id"]: meta for meta in store.revoked_of(unfinished)}):
                for _, task in batch:
                    remember(task, revoked.get(task.id))


#: The process id and the identity of the cluster file -> the reader.
_readers: Final[dict[tuple[int, int], _Reader]] = {}
_locks: Final[dict[int, threading.Lock]] = {}


def _lock() -> threading.Lock:
    return _locks.get(os.getpid()) or _locks.setdefault(os.getpid(), threading.Lock())


def watch(wait: Wait) -> Callable[[], None]:
    """Call ``wait.notify`` in another thread when ``wait`` is over. Return the function that cancels this."""
    backends = [task.backend for task in wait.unfinished]
    store = backends[0] if all(isinstance(backend, Backend) for backend in backends) else None
    if store and any(backend.app is not store.app for backend in backends):
        store = None
    key = (os.getpid(), id(store and store.cluster))
    with _lock():
        if (reader := _readers.get(key)) is None:
            reader = _Reader(key, store)
            threading.Thread(target=reader.run, name="results", daemon=True).start()
            _readers[key] = reader
        reader.waits.add(wait)
        reader.has_news.set()
    return lambda: reader.waits.discard(wait)
