"""Records whether a running task is waiting for the cluster's broker or result store.

A task that reaches its hard time limit during such a wait is requeued instead of failed, and so is a
run that was excused (`excuse`). The worker's main process decides that, so the records are in memory that the
pool's processes share.
"""

from __future__ import annotations

import contextlib
import mmap
import time
from contextvars import ContextVar
from typing import Any, Final
from zlib import crc32

#: Seconds from which a request to a server counts as a wait. A healthy server answers within milliseconds.
_WAIT: Final = 0.5
#: Seconds by which a pool's timer may fire before the limit.
_EARLY: Final = 0.1
#: Tasks whose ids have the same hash share a record. At worst, one of them fails or is requeued wrongly.
_RECORDS: Final = 16_384
#: For each record, as Unix times: the start of the current request (0: none), and the end of the last wait.
#: Then the time of the last `excuse`, and the whole hash of that task's id, because excuses are frequent.
_FIELDS: Final = 4
_times: Final[Any] = memoryview(mmap.mmap(-1, _RECORDS * _FIELDS * 8)).cast("d")


def _index(task_id: str) -> int:
    return crc32(task_id.encode()) % _RECORDS * _FIELDS


class _Requests:
    """The requests of one run of a task. They can be nested, as when a retry has to reconnect."""

    __slots__ = ("_depth", "_index", "_since", "has_waited")

    def __init__(self, task_id: str) -> None:
        self._index, self._depth, self._since = _index(task_id), 0, 0.0
        self.has_waited = False

    def __enter__(self) -> None:
        if not self._depth:
            _times[self._index] = self._since = time.time()
        self._depth += 1

    def __exit__(self, *_: object) -> None:
        self._depth -= 1
        if not self._depth:
            if (now := time.time()) - self._since >= _WAIT:
                _times[self._index + 1] = now
                self.has_waited = True
            _times[self._index] = 0.0


#: The worker sets this to the id of each task that it starts. The run's first request replaces the id.
running: Final[ContextVar[str | _Requests | None]] = ContextVar("clusterkit_running", default=None)
_UNRECORDED: Final = contextlib.nullcontext()


def request() -> contextlib.AbstractContextManager[None]:
    """Return a context manager for a request to the broker or the result store, including its retries."""
    requests = running.get()
    if isinstance(requests, str):
        requests = _Requests(requests)
        running.set(requests)
    return requests or _UNRECORDED


def has_waited() -> bool:
    """Return whether the running task has waited for a server so far."""
    requests = running.get()
    return isinstance(requests, _Requests) and requests.has_waited


def excuse(task_id: str) -> None:
    """Requeue the current run of a task if it reaches its hard time limit, whatever it is doing then."""
    index = _index(task_id)
    _times[index + 2], _times[index + 3] = time.time(), crc32(task_id.encode())


def is_excused(task_id: str, started: float) -> bool:
    """Return whether `excuse` was called for the run that ``started`` (Unix time)."""
    index = _index(task_id)
    return bool(_times[index + 2] >= started - _EARLY and _times[index + 3] == crc32(task_id.encode()))


def was_waiting(task_id: str, started: float, limit: float) -> bool:
    """Return whether the run that ``started`` (Unix time) was waiting after ``limit`` seconds.

    The wait may have ended since: gevent interrupts it first, and a prefork worker's timers can be late.
    """
    since, ended = _times[_index(task_id)], _times[_index(task_id) + 1]
    return bool(started <= since <= time.time() - _WAIT or ended >= max(started + limit - _EARLY, started))
