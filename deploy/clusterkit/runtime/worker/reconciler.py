"""Finishes the chords that are due, but that no live process has claimed. It is a thread of the notifier.

Sending a body needs the app's routes and serializers, and an error callback needs its code. The reconciler
has neither, so it sends a built-in task that makes a worker claim the chord.

A chord is *idle* if no header task has finished for the lifetime of its count. Its other tasks may have been
purged, but they may also run or wait. So it fails only once the cluster has nothing left to do, or a week
later. While a queue is paused, it does not fail.
"""

from __future__ import annotations

import enum
import logging
import time
from typing import TYPE_CHECKING, Any, Final

from celery.exceptions import ChordError

from clusterkit.runtime.contract import chord_records, counters, parameters
from clusterkit.runtime.core.store import chord_state, node_reports, paused_queues, task_context

if TYPE_CHECKING:
    import threading
    from collections.abc import Callable

logger = logging.getLogger(__name__)

#: Seconds between two passes, and for which a request waits for the broker.
_INTERVAL, _TIMEOUT = 2.0, 5.0
#: A request is repeated after half of the chord's age, within these bounds in seconds. It may be lost too.
_SOONEST, _LATEST = 10, 600
#: Seconds for which the cluster must have no work. A node reports a task up to `counters.INTERVAL` late.
_QUIET: Final = 2.5 * counters.INTERVAL
#: Follows the number of missing header tasks.
_IDLE: Final = (
    " of the chord's header tasks had not finished when its count expired. They may have been purged;"
    " if their countdown is that long, raise result_expires"
)


class Activity(enum.Enum):
    """Whether a task of an idle chord may still run. `chord_state.RECONCILE` reads the values."""

    PAUSED = "paused"
    BUSY = "busy"
    QUIET = "quiet"
    UNKNOWN = ""


class Observer:
    """Observes the work in the cluster of the result ``backend``."""

    def __init__(self, backend: Any) -> None:
        self._backend = backend
        #: The monotonic times of the first and the last of an unbroken series of looks that found no work.
        self._first = self._last = -_QUIET

    def activity(self) -> Activity:
        """Look at the cluster. It is quiet only after repeated calls have found no work."""
        store, queues = self._backend.client, self._backend.cluster.queues
        last, self._last = self._last, -_QUIET
        if paused_queues.read(store, queues):
            return Activity.PAUSED
        reports = (report for report in node_reports.read(store).values() if not report.final)
        if any(report.busy or any(report.deferred.values()) for report in reports):
            return Activity.BUSY
        with self._backend.app.connection_for_read() as connection:
            channel = connection.channel()
            if any(channel.queue_declare(queue, passive=True).message_count for queue in queues):
                return Activity.BUSY
        self._last = time.monotonic()
        if self._last - last > counters.INTERVAL:
            self._first = self._last
        return Activity.QUIET if self._last - self._first >= _QUIET else Activity.UNKNOWN


def run(backend: Any, stop: threading.Event) -> None:
    """Reconcile the chords in the cluster's result ``backend`` until ``stop`` is set."""
    observer = Observer(backend)
    while not stop.wait(_INTERVAL):
        try:
            reconcile(backend, observer.activity)
        except Exception as error:  # noqa: BLE001 - the records stay for the next pass
            logger.warning("cannot finish the chords that are due: %r", error)


def reconcile(backend: Any, observe: Callable[[], Activity]) -> None:
    """Ask a worker to finish each unclaimed chord that is due, unless one was asked recently.

    Idle chords come last, so that an error in ``observe`` holds up no other.
    """
    due = chord_state.due(backend.client)
    idle = [chord for chord in due if _reconcile(backend, *chord, Activity.UNKNOWN) == chord_state.IDLE]
    if idle and (activity := observe()) is not Activity.UNKNOWN:
        for chord in idle:
            _reconcile(backend, *chord, activity)


def _reconcile(
    backend: Any, group_id: str, record: chord_records.Record | None, age: float, activity: Activity
) -> int:
    state = chord_state.ChordState(backend, group_id, is_ordered=not record or record.is_ordered)
    pause = round(min(max(age / 2, _SOONEST), _LATEST))
    if not record:
        logger.warning("the chord %s expired while no node ran, and may never have finished", group_id)
    reply: int = state.run(chord_state.RECONCILE, _IDLE, pause, activity.value)
    if reply == chord_state.ASK and record:
        logger.warning("asking a worker to finish the chord %s, whose body is %s", group_id, record.body)
        # No worker counts this error, because the task is counted already.
        error = backend.prepare_exception(ChordError("counted again"), "json")
        task_context.send_stand_in(
            backend.app,
            task_context.TaskContext.decode(record.request),
            (record.request, error, record.message),
            queue=record.queue if record.queue in backend.cluster.queues else None,
            argsrepr=f"({group_id!r},)",
            headers={parameters.HEADER: record.parameters},
            parent_id=record.request["id"],
            root_id=record.request["root_id"],
            timeout=_TIMEOUT,
        )
    return reply
