"""Prevents revoked tasks from starting.

`revoke()` saves the task ids in the result store, then notifies the workers. Each worker caches hashes of
those ids in a 4 MB table. Before a task starts, the worker checks the result store if the task's hash is in
the table, if the task has an ETA, or if the table is not fully loaded.

Callers see the state REVOKED, unless a worker reports that it has already received the task, which
may therefore be running.

This replaces Celery 5.7's mechanism, which remembers only 50,000 ids for three hours and reports running
tasks as revoked. Celery also queries the result store for each id, so revoking 100,000 tasks blocks all
workers for minutes.
"""

from __future__ import annotations

import contextlib
import mmap
import zlib
from collections import deque
from collections.abc import Iterable, Mapping
from typing import Any, Final, Protocol

from billiard.einfo import ExceptionInfo
from celery import Celery, states
from celery.app.trace import TraceInfo, trace_ok_t
from celery.concurrency import solo
from celery.exceptions import Ignore
from celery.platforms import signals
from celery.utils.functional import maybe_list
from celery.utils.log import get_logger
from celery.worker import state as worker_state
from celery.worker.control import control_command
from redis.exceptions import RedisError

from clusterkit.runtime.compat.internals import exception_of, snapshot
from clusterkit.runtime.core.store import backend as results
from clusterkit.runtime.core.store import revokes
from clusterkit.runtime.worker.protocols import Connected, ControlState, PoolOwner, is_consuming

logger = get_logger(__name__)

#: One byte per CRC-32 of a revoked name, modulo `MARKS`; shared with the pool processes. The byte at
#: `COMPLETE` is set while no mark is missing.
MARKS = COMPLETE = 2**22
marks: Final = mmap.mmap(-1, MARKS + 1)
#: Length of Celery's own list of revoked ids, which only Flower and ``inspect`` still use.
_LISTED: Final = 1_000
#: Seconds between two pages of revoked ids, and before a retry when the result store is down.
_PAGE_DELAY, _RETRY_DELAY = 0.02, 30.0
#: Seconds until a node first records which queues it consumes, and between later records.
_FIRST_NOTE, _NOTE_INTERVAL = 30.0, 3_600.0
#: A token for the latest `load`. Earlier loads stop.
_current_load: Final[deque[object]] = deque(maxlen=1)


class _Consumer(Connected, PoolOwner, Protocol):
    pauses: Any


class Revoked(Ignore):
    """The outcome of a task that was skipped because it is revoked."""


def is_revoked(app: Celery, task_id: str, request: Mapping[str, Any]) -> bool:
    """Return whether a task is revoked. This may wait for Redis, so do not call it in the event loop."""
    names = revokes.names_of(task_id, request.get("stamps"))
    marked = not marks[COMPLETE] or any(marks[zlib.crc32(name.encode()) % MARKS] for name in names)
    # A delayed task is always checked, in case the revoke command has not reached this worker.
    if not (marked or request.get("eta")):
        return False
    backend = results.store_of(app)
    return backend is not None and revokes.has(backend.client, names)


def _mark(names: Iterable[bytes]) -> None:
    for name in names:
        marks[zlib.crc32(name) % MARKS] = 1


def outcome() -> trace_ok_t:
    """Return the tuple that tells Celery's worker that a task was skipped because it is revoked."""
    try:
        raise Revoked  # noqa: TRY301 - for its traceback
    except Revoked as error:
        return trace_ok_t(ExceptionInfo(), TraceInfo(states.IGNORED, error), 0.0, None)


def is_outcome(result: Any) -> bool:
    """Return whether a pool's ``result`` reports that the task was skipped because it is revoked."""
    return (
        isinstance(result, tuple)
        and isinstance(result[1], ExceptionInfo)
        and isinstance(exception_of(result[1]), Revoked)
    )


def invalidate() -> object:
    """Mark the worker's cache of revoked ids as stale, so that every task is checked in the result store.

    Any reload of the cache that is in progress stops. Return a token to pass to `_load_page` for a new
    reload; the token is valid until this function is called again.
    """
    marks[COMPLETE] = 0
    token = object()
    _current_load.append(token)
    return token


def load(app: Celery, consumer: _Consumer) -> None:
    """Start loading the revoked ids from the result store into the worker's cache, in the background.

    A ``solo`` worker has no such cache, because it cannot receive revoke commands while a task runs.
    """
    token = invalidate()
    if backend := results.store_of(app):
        worker_state.revoked.maxlen = _LISTED
        consumer.timer.call_after(_FIRST_NOTE, _note_consumed, (backend, consumer, token))
        if not isinstance(consumer.pool, solo.TaskPool):
            consumer.timer.call_after(_PAGE_DELAY, _load_page, (backend, consumer, token, 0))


def _note_consumed(backend: results.Backend, consumer: _Consumer, token: object) -> None:
    if token not in _current_load:
        return
    consumer.timer.call_after(_NOTE_INTERVAL, _note_consumed, (backend, consumer, token))
    pauses = consumer.pauses.state()
    if pauses["known"] and is_consuming(consumer):
        with contextlib.suppress(RedisError):  # revokes are then kept for longer
            revokes.note_consumed(backend.fail_fast_client, {*pauses["queues"]} - {*pauses["paused"]})


def _load_page(backend: results.Backend, consumer: _Consumer, token: object, cursor: int) -> None:
    if token not in _current_load:  # the connection was lost again, and a newer load has started
        return
    store, delay = backend.fail_fast_client, _PAGE_DELAY
    try:
        if not cursor:
            revokes.forget(store, backend.cluster.queues)
        cursor, names = revokes.names(store, cursor)
    except RedisError as error:
        logger.warning("cannot load the revoked ids, so every task is checked in the result store: %s", error)
        delay = _RETRY_DELAY
    else:
        _mark(names)
        if not cursor:
            marks[COMPLETE] = 1
            return
    consumer.timer.call_after(delay, _load_page, (backend, consumer, token, cursor))


@control_command(variadic="task_id", signature="[id1 [id2 [... [idN]]]]")  # type: ignore[untyped-decorator]
def revoke(state: ControlState[PoolOwner], task_id: Any, **options: Any) -> dict[str, str]:
    """Revoke tasks by id. With `terminate`, also kill those that are running."""
    return _revoke(state, [str(given_id) for given_id in maybe_list(task_id) or ()], **options)


@control_command(  # type: ignore[untyped-decorator]
    variadic="headers", signature="[key1=value1 [key2=value2 [... [keyN=valueN]]]]"
)
def revoke_by_stamped_headers(state: ControlState[PoolOwner], headers: Any, **options: Any) -> dict[str, str]:
    """Revoke tasks by stamped header. With `terminate`, also kill those that are running."""
    return _revoke(state, revokes.stamps(headers), **options)


@control_command(  # type: ignore[untyped-decorator]
    variadic="task_id", args=[("signal", str)], signature="<signal> [id1 [id2 [... [idN]]]]"
)
def terminate(state: ControlState[PoolOwner], signal: str, task_id: Any, **_: Any) -> dict[str, str]:
    """Revoke tasks by id, and kill those that are running."""
    reply: dict[str, str] = revoke(state, task_id, terminate=True, signal=signal)
    return reply


#: The commands that a producer with the revoke permission may send.
COMMANDS: Final = frozenset({"revoke", "revoke_by_stamped_headers"})


def _revoke(
    state: ControlState[PoolOwner],
    names: list[str],
    terminate: bool = False,  # noqa: FBT001, FBT002 - Celery's signature
    signal: str | None = None,
    **options: Any,
) -> dict[str, str]:
    _mark(name.encode() for name in names)
    wanted = set(names)
    # `requests` has one entry per id, which the end of a task removes even if its retry has already started.
    known = set(list(worker_state.requests.values()))  # noqa: C414 - `list` copies atomically
    known |= snapshot(worker_state.reserved_requests) | snapshot(worker_state.active_requests)
    here = [each for each in known if not wanted.isdisjoint(revokes.names_of(each.id, each.stamps))]
    if backend := results.store_of(state.app):
        # A plain Celery sender has recorded nothing. A task held here may run, so it is not reported revoked.
        unstored = () if options.get(revokes.ALREADY_STORED) else names
        backend.record_revokes([*unstored, *(revokes.RUNS + request.id for request in here)])
    for request in here:
        request.is_revoked = True
    worker_state.revoked.update(names[-worker_state.revoked.maxlen :])
    reply = f"{len(names)} revoked"
    if terminate:
        terminated = sum(_terminate(request, state.consumer.pool, signal) for request in here)
        reply += f", {terminated} of the {len(here)} on this worker terminated"
    return {"ok": reply}


def _terminate(request: Any, pool: Any, signal: str | None) -> bool:
    """Terminate ``request``, now or when it starts. Return False if the pool cannot terminate tasks."""
    logger.info("Terminating %s", request.id)
    try:
        request.terminate(pool, signal=signals.signum(signal or "TERM"))
    except NotImplementedError:
        logger.warning("task %s keeps running: this pool cannot terminate tasks", request.id)
        return False
    return True
