"""A revoked task never runs: the result store knows all of them, a worker node only whom to ask about.

Celery 5.7 tells each node the ids. Each keeps the last 50,000 for three hours, and looks into the result
store for each id, in its main process: 100,000 of them stopped all nodes for minutes. It also calls a task
revoked that runs on at another node.

Here whoever revokes notes the ids in the result store, and then tells the nodes. A node makes a mark for
each: one byte of four million, which two ids may have in common. What is about to run a task looks at its
mark, and only when there is one, or the task was delayed, into the store. A node that runs a revoked task
notes that; of all others callers are told that they will not run (``base.revoked``).
"""

from __future__ import annotations

import mmap
import zlib
from collections import deque
from typing import TYPE_CHECKING, Any, Final

from billiard.einfo import ExceptionInfo
from celery import states
from celery.app.trace import TraceInfo, trace_ok_t
from celery.concurrency import solo
from celery.exceptions import Ignore
from celery.platforms import signals
from celery.utils.functional import maybe_list
from celery.utils.log import get_logger
from celery.worker import state as worker_state
from celery.worker.control import control_command
from redis.exceptions import RedisError

from clusterkit.runtime._store import backend as results
from clusterkit.runtime._store import revokes
from clusterkit.runtime._worker.request import exception_of, held

if TYPE_CHECKING:
    import logging
    from collections.abc import Iterable, Mapping

    from celery import Celery

logger: logging.Logger = get_logger(__name__)

#: Pool processes are forked from the main process and share the marks. The last byte: none is missing.
_PLACES: Final = 2**22
_marks: Final = mmap.mmap(-1, _PLACES + 1)
#: Celery's own list is for people, who see it in Flower.
_LISTED: Final = 1_000
#: Seconds between two parts of what was revoked, and until a store that does not answer is asked again.
_BREAK, _PAUSE = 0.02, 30.0
#: Since when marks may be missing.
_doubts: Final[deque[object]] = deque(maxlen=1)


class Revoked(Ignore):
    """Ends a task that was revoked, in the place of running it."""


def is_revoked(app: Celery, task_id: str, request: Mapping[str, Any]) -> bool:
    """Whether the task that is about to run must not; asked where it runs: it may wait for the store."""
    names = revokes.names_of(task_id, request.get("stamps"))
    # Of a task that was delayed it shall be certain, even if this node has not yet heard of it.
    if (
        _marks[_PLACES]
        and not request.get("eta")
        and not any(_marks[_place(name.encode())] for name in names)
    ):
        return False
    backend = app.backend
    return isinstance(backend, results.Backend) and revokes.has(backend.client, names)


def _place(name: bytes) -> int:
    return zlib.crc32(name) % _PLACES


def _mark(names: Iterable[bytes]) -> None:
    for name in names:
        _marks[_place(name)] = 1


def outcome() -> trace_ok_t:
    """Return what tells the main process that a task was not run, as its tracer would."""
    try:
        raise Revoked  # noqa: TRY301 - for its traceback
    except Revoked as error:
        return trace_ok_t(ExceptionInfo(), TraceInfo(states.IGNORED, error), 0.0, None)


def is_outcome(result: Any) -> bool:
    """Whether a pool's ``result`` comes from ``outcome``."""
    return (
        isinstance(result, tuple)
        and isinstance(result[1], ExceptionInfo)
        and isinstance(exception_of(result[1]), Revoked)
    )


def settle(request: Any) -> None:
    """Have ``request``, which was not run, end as Celery ends a revoked task."""
    request.is_revoked = True
    request.revoked()


def doubt() -> object:
    """Have each task looked up until ``learn`` has been through: commands may not arrive now."""
    _marks[_PLACES] = 0
    since = object()
    _doubts.append(since)
    return since


def learn(app: Celery, consumer: Any) -> None:
    """Begin to mark what was revoked before this node listened to commands; it runs tasks meanwhile.

    A node with the pool ``solo`` hears of nothing while a task runs, and goes on looking up each.
    """
    since = doubt()
    if isinstance(app.backend, results.Backend):
        worker_state.revoked.maxlen = _LISTED
        if not isinstance(consumer.pool, solo.TaskPool):
            consumer.timer.call_after(_BREAK, _learn_more, (app, consumer, since, 0))


def _learn_more(app: Celery, consumer: Any, since: object, cursor: int) -> None:
    if since not in _doubts:  # the connection was lost again, and another round has begun
        return
    store, pause = app.backend.fail_fast_client, _BREAK
    try:
        if not cursor:
            revokes.forget(store)
        cursor, names = revokes.names(store, cursor)
    except RedisError as error:
        logger.warning("each task is looked up, for what was revoked cannot be read now: %s", error)
        pause = _PAUSE
    else:
        _mark(names)
        if not cursor:
            _marks[_PLACES] = 1
            return
    consumer.timer.call_after(pause, _learn_more, (app, consumer, since, cursor))


@control_command(variadic="task_id", signature="[id1 [id2 [... [idN]]]]")  # type: ignore[untyped-decorator]
def revoke(state: Any, task_id: Any, **options: Any) -> dict[str, str]:
    """Have tasks not run; with `terminate` also end those that run."""
    return _revoke(state, [str(one) for one in maybe_list(task_id) or ()], **options)


@control_command(  # type: ignore[untyped-decorator]
    variadic="headers", signature="[key1=value1 [key2=value2 [... [keyN=valueN]]]]"
)
def revoke_by_stamped_headers(state: Any, headers: Any, **options: Any) -> dict[str, str]:
    """Have tasks with one of these stamps not run; with `terminate` also end those that run."""
    return _revoke(state, revokes.stamps(headers), **options)


#: What one may do who may revoke, and give no other command.
COMMANDS: Final = frozenset({"revoke", "revoke_by_stamped_headers"})


def _revoke(
    state: Any,
    names: list[str],
    terminate: bool = False,  # noqa: FBT001, FBT002 - Celery's signature
    signal: str | None = None,
    noted: bool = False,  # noqa: FBT001, FBT002
    **_: Any,
) -> dict[str, str]:
    _mark(name.encode() for name in names)
    wanted = set(names)
    # `requests` has one entry per id, which the end of a task removes even if its retry has already started.
    known = {
        *list(worker_state.requests.values()),
        *held(worker_state.reserved_requests),
        *held(worker_state.active_requests),
    }
    here = [
        request for request in known if not wanted.isdisjoint(revokes.names_of(request.id, request.stamps))
    ]
    backend = state.app.backend
    if isinstance(backend, results.Backend):
        # A program without the kit has noted nothing. Of what may run here nobody shall say that it does not.
        backend.record_revokes([*(() if noted else names), *(revokes.RUNS + request.id for request in here)])
    for request in here:
        request.is_revoked = True
    worker_state.revoked.update(names[-worker_state.revoked.maxlen :])
    told = f"{len(names)} revoked"
    if terminate:
        ended = sum([_terminate(request, state.consumer.pool, signal) for request in here])
        told += f", {ended} of the {len(here)} that are here terminated"
    return {"ok": told}


def _terminate(request: Any, pool: Any, signal: str | None) -> bool:
    """End ``request``, or have it end when it begins; False when its pool ends no tasks."""
    logger.info("Terminating %s", request.id)
    try:
        request.terminate(pool, signal=signals.signum(signal or "TERM"))
    except NotImplementedError:
        logger.warning("%s goes on: this pool cannot end a task", request.id)
        return False
    return True
