"""What the result store knows of tasks that must not run, or shall end: a sorted set of notes.

A note is the id of a task, or one of its stamps, with the time at which it was revoked. With a prefix it says
something else of the same task.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any, Final

from celery import states
from celery.contrib.abortable import ABORTED
from celery.exceptions import TaskRevokedError
from celery.utils.functional import maybe_list

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

KEY: Final = "clusterkit:revoked"
#: Seconds for which a note is kept: 12 days.
KEPT: Final = 2**20
#: Notes that are written or read in one go: the store serves others in between.
PART: Final = 1_000
#: Before the id of a task that ran when it was revoked, and before that of one that shall end itself.
RUNS, ABORT = "runs:", "abort:"
#: Before a note that is kept for longer; its time is that much later.
_LONG: Final = "long:"
#: Seconds after which each node has said that it runs a revoked task, if it does: a main process that stands
#: still for longer is ended.
_SURE: Final = 60.0


def names_of(task_id: str, headers: Mapping[str, Any] | None) -> list[str]:
    """Return the names under which a task can be revoked: its id, and ``header=stamp`` for each stamp."""
    if not headers:
        return [task_id]
    return [task_id, *(f"{name}={stamp}" for name in headers for stamp in maybe_list(headers[name]) or ())]


def stamps(headers: Mapping[str, Any] | list[str]) -> list[str]:
    """Return ``header=stamp`` strings for stamped headers, which Celery accepts as a mapping or a list."""
    return list(headers) if isinstance(headers, list) else names_of("", headers)[1:]


def notes(names: Iterable[str], seconds: int = 0) -> dict[str, float]:
    """Return what is to be written about ``names``; ``seconds`` is for how much longer it is kept."""
    now = time.time()
    return {
        note: at
        for name in names
        for note, at in ((name, now), *(((_LONG + name, now + seconds),) if seconds else ()))
    }


def forget(store: Any) -> None:
    """Forget the notes whose time has come."""
    store.zremrangebyscore(KEY, "-inf", time.time() - KEPT)


def names(store: Any, cursor: int) -> tuple[int, list[bytes]]:
    """Return some of the ids and stamps that were revoked, and where to go on; it begins and ends with 0."""
    cursor, found = store.zscan(KEY, cursor, count=PART)
    return cursor, [note.removeprefix(_LONG.encode()) for note, _ in found]


def has(store: Any, wanted: list[str]) -> bool:
    """Whether one of the ids and stamps ``wanted`` was revoked."""
    found = store.zmscore(KEY, [prefix + name for name in wanted for prefix in ("", _LONG)])
    return any(at is not None for at in found)


def asked(task_id: str) -> list[str]:
    """Return the notes that ``outcome`` goes by."""
    return [prefix + task_id for prefix in ("", _LONG, RUNS, ABORT)]


def outcome(task_id: str, status: str, times: list[float | None]) -> dict[str, Any]:
    """Return what is known of a task that has stored no more than ``status``: nothing, or its new state.

    It is revoked when no node runs it: until then its state is the node's to say.
    """
    noted, kept_longer, runs, aborted = times
    is_sure = noted < time.time() - _SURE if noted is not None else kept_longer is not None
    if is_sure and runs is None and status in {states.PENDING, states.RETRY}:
        error = TaskRevokedError("revoked")
        return {
            "task_id": task_id,
            "status": states.REVOKED,
            "result": error,
            "traceback": None,
            "children": [],
        }
    return {} if aborted is None or status in states.READY_STATES else {"status": ABORTED}
