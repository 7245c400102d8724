"""Finishes the chords that are due, but that no live process has claimed. It is a thread of the notifier.

Sending a body needs the app's routes and serializers, and an error callback needs its code. The reconciler
has neither, so it sends a built-in task that makes a worker claim the chord.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any, Final

from celery.exceptions import ChordError

from clusterkit.runtime.contract import chord_records, parameters
from clusterkit.runtime.contract.workflow import ERRBACKS
from clusterkit.runtime.core.store import chord_state

if TYPE_CHECKING:
    import threading

logger = logging.getLogger(__name__)

#: Seconds between two passes, and for which a request waits for the broker.
_INTERVAL, _TIMEOUT = 2.0, 5.0
#: A request is repeated after half of the chord's age, within these bounds in seconds. It may be lost too.
_SOONEST, _LATEST = 10, 600
#: Follows the number of missing header tasks.
_IDLE: Final = (
    " of the chord's header tasks had not finished when its count expired. They may have been purged;"
    " if they only wait that long, raise result_expires"
)


def run(backend: Any, stop: threading.Event) -> None:
    """Reconcile the chords in the cluster's result ``backend`` until ``stop`` is set."""
    while not stop.wait(_INTERVAL):
        try:
            reconcile(backend)
        except Exception as error:  # noqa: BLE001 - the records stay for the next pass
            logger.warning("cannot finish the chords that are due: %r", error)


def reconcile(backend: Any) -> None:
    """Ask a worker to finish each unclaimed chord that is due, unless one was asked recently."""
    for group_id, record, age in chord_records.due(backend.client):
        state = chord_state.ChordState(backend, group_id, is_ordered=not record or record.is_ordered)
        pause = round(min(max(age / 2, _SOONEST), _LATEST))
        if not record:
            logger.warning("the chord %s expired while no node ran, and may never have finished", group_id)
        if state.run(chord_state.RECONCILE, _IDLE, pause) and record:
            logger.warning("asking a worker to finish the chord %s, whose body is %s", group_id, record.body)
            # Only a node of 1.0.0rc2 counts this error, and ignores it, because the task is counted already.
            error = backend.prepare_exception(ChordError("counted again"), "json")
            backend.app.send_task(
                ERRBACKS,
                (record.request, error, record.message),
                queue=record.queue if record.queue in backend.cluster.queues else None,
                argsrepr=f"({group_id!r},)",
                headers={parameters.HEADER: record.parameters},
                root_id=record.request["root_id"],
                ignore_result=True,
                timeout=_TIMEOUT,
            )
