"""Records revoked and aborted tasks in the result store, as a sorted set of task ids and stamped headers."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from typing import Any, Final

from celery import states
from celery.contrib.abortable import ABORTED
from celery.exceptions import TaskRevokedError
from celery.utils.functional import maybe_list

from clusterkit.runtime.contract import store_keys
from clusterkit.runtime.contract.store_keys import REPORT_WINDOW

KEY: Final = store_keys.REVOKED
#: An argument of the `revoke` control command: the sender has stored the revoke.
ALREADY_STORED: Final = "already_stored"
#: Seconds for which an entry is kept at least: 12 days.
KEPT: Final = 2**20
#: Prefix of the sorted sets of the days on which a node consumed a queue, as the Unix times of their starts.
_CONSUMED: Final = store_keys.CONSUMED
#: The days that each queue must have been consumed since a revoke, and the seconds until such a set expires.
_DAY, _CONSUMED_DAYS, _CONSUMED_EXPIRY = 86_400, 12, 2**25
#: Entries per command. The store serves other clients between commands.
BATCH: Final = 1_000
#: Prefixes for a task that was running when it was revoked, and for an aborted task.
RUNS, ABORT = "runs:", "abort:"
#: Prefix for an entry that is kept longer. Its score is that much later.
_LONG: Final = "long:"
_MARKS: Final = tuple(prefix.encode() for prefix in (RUNS, ABORT, _LONG))


def names_of(task_id: str, headers: Mapping[str, Any] | None) -> list[str]:
    """Return the names under which a task can be revoked: its id, and ``header=stamp`` for each stamp."""
    if not headers:
        return [task_id]
    return [task_id, *(f"{name}={stamp}" for name in headers for stamp in maybe_list(headers[name]) or ())]


def stamps(headers: Mapping[str, Any] | list[str]) -> list[str]:
    """Convert the argument of Celery's `revoke_by_stamped_headers` to a list of strings.

    For example, ``{"job": ["a", "b"]}`` becomes ``["job=a", "job=b"]``. A list is copied unchanged.
    """
    return list(headers) if isinstance(headers, list) else names_of("", headers)[1:]


def entries(names: Iterable[str]) -> dict[str, float]:
    """Return the sorted set entries (member -> Unix time) that revoke ``names``: task ids or stamps."""
    return dict.fromkeys(names, time.time())


def extend(store: Any, seconds: int) -> None:
    """Give each revoke a second entry, which expires ``seconds`` later."""
    cursor = None
    while cursor != 0:
        cursor, members = store.zscan(KEY, cursor or 0, count=BATCH)
        if later := {
            _LONG.encode() + name: at + seconds for name, at in members if not name.startswith(_MARKS)
        }:
            store.zadd(KEY, later, gt=True)


def add(scores: dict[str, float], store: Any) -> None:
    """Mark tasks as revoked in Redis. ``scores`` maps task ids or stamped headers to Unix times.

    A mark is kept for 12 days after its time. If a mark already exists, the later time is kept.
    """
    store.zadd(KEY, scores, gt=True)


def note_consumed(store: Any, queues: Iterable[str]) -> None:
    """Record that a node consumes ``queues`` today, which lets revokes expire."""
    today = int(time.time() // _DAY * _DAY)
    with store.pipeline(transaction=False) as commands:
        for queue in queues:
            commands.zadd(_CONSUMED + queue, {today: today})
            commands.zremrangebyscore(_CONSUMED + queue, "-inf", today - _CONSUMED_EXPIRY)
            commands.expire(_CONSUMED + queue, _CONSUMED_EXPIRY)
        commands.execute()


def forget(store: Any, queues: Iterable[str] = ()) -> None:
    """Delete the revokes that have expired from the result store.

    A revoked task may wait in any of the cluster's ``queues``, for as long as that queue is paused or has no
    node. A revoke therefore expires only when each queue has been consumed on 12 later days.
    """
    with store.pipeline(transaction=False) as commands:
        for queue in queues:
            commands.zrange(_CONSUMED + queue, -_CONSUMED_DAYS, -_CONSUMED_DAYS)
        starts = [float(day[0]) if day else 0 for day in commands.execute()]
    store.zremrangebyscore(KEY, "-inf", min([time.time() - KEPT, *starts]))


def names(store: Any, cursor: int) -> tuple[int, list[bytes]]:
    """Return the next cursor (0 when done) and a page of revoked ids and stamps. Start with cursor 0."""
    cursor, members = store.zscan(KEY, cursor, count=BATCH)
    return cursor, [member.removeprefix(_LONG.encode()) for member, _ in members]


def between(store: Any, since: float, until: float) -> list[tuple[str, float]]:
    """Return the ids and stamps that were revoked between two Unix times, each with its time."""
    entries = store.zrange(KEY, since, until, byscore=True, withscores=True)
    return [(name.decode(errors="replace"), at) for name, at in entries if not name.startswith(_MARKS)]


def has(store: Any, wanted: list[str]) -> bool:
    """Return whether any of the ``wanted`` ids or stamps is revoked."""
    scores = store.zmscore(KEY, [prefix + name for name in wanted for prefix in ("", _LONG)])
    return any(at is not None for at in scores)


def members_of(task_id: str) -> list[str]:
    """Return the Redis sorted set members that can mark the task ``task_id`` as revoked or aborted.

    In order, they mean: revoked, revoked with an extended expiry, revoked while running, and aborted.
    """
    return [prefix + task_id for prefix in ("", _LONG, RUNS, ABORT)]


def outcome(task_id: str, status: str, times: list[float | None]) -> dict[str, Any]:
    """Return the result fields that report a task as REVOKED or ABORTED, or {} if neither applies.

    ``status`` is the task's stored state. ``times`` has a Unix time, or None, for each of four marks:
    revoked, revoked with an extended expiry, revoked while running, and aborted. Only a task that is waiting
    to run is reported as REVOKED. For a running task, the worker stores the final state.
    """
    score, kept_longer, runs, aborted = times
    is_certain = kept_longer is not None if score is None else score < time.time() - REPORT_WINDOW
    if is_certain and runs is None and status in {states.PENDING, states.RETRY}:
        error = TaskRevokedError("revoked")
        return {
            "task_id": task_id,
            "status": states.REVOKED,
            "result": error,
            "traceback": None,
            "children": [],
        }
    return {} if aborted is None or status in states.READY_STATES else {"status": ABORTED}
