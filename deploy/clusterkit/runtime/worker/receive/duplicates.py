"""Skips a redelivered message if its task has already succeeded for that same message.

This replaces ``worker_deduplicate_successful_tasks``, which compares only task ids (Celery 5.7). When in
doubt, the task runs: delivery is at least once.
"""

from __future__ import annotations

from collections import deque
from typing import Any, Final

from celery import states
from celery.app.task import Context
from celery.utils.log import get_logger

from clusterkit.runtime.compat import internals
from clusterkit.runtime.compat.results import publish_ids
from clusterkit.runtime.compat.worker import soft_limit
from clusterkit.runtime.contract.headers import SENT
from clusterkit.runtime.core.publish import chord_bodies
from clusterkit.runtime.core.store import backend as results
from clusterkit.runtime.core.store import task_context
from clusterkit.runtime.core.store.chord_state import ChordState

logger = get_logger(__name__)

#: Task id and publish time of this process's latest successes, for tasks that store no result. The length is
#: that of Celery's own list (``SUCCESSFUL_MAX``).
recent_successes: Final[deque[tuple[str, float | None]]] = deque(maxlen=1_000)


def skip(task: Any, task_id: str, request: dict[str, Any]) -> bool:
    """Return whether ``request`` is a redelivery that has already succeeded, and must not run again.

    Raises:
        redis.exceptions.RedisError: the result store returned a permanent error.
    """
    if not (request.get("delivery_info") or {}).get("redelivered") or request.get(SENT) is None:
        return False
    context = Context(request, id=task_id)
    remembered = internals.ignores_result(task, context) and (task_id, request[SENT]) in recent_successes
    if not (remembered or _finish_from_store(task, context)):
        return False
    logger.info("Task %s[%s] is skipped: this message has already succeeded", task.name, task_id)
    return True


def will_have_proof(task: Any, request: Context) -> bool:
    """Return whether `skip` will skip a redelivery once this run has sent its next steps and succeeded."""
    is_stored = isinstance(task.backend, results.Backend) and not internals.ignores_result(task, request)
    return bool(is_stored and task.trail and request.get(SENT) is not None)


def _finish_from_store(task: Any, request: Context) -> bool:
    backend = task.backend
    if not isinstance(backend, results.Backend):
        return False
    stored = backend.get_task_meta(request.id, cache=False)
    if not publish_ids.succeeded(request, stored):
        return False
    if (request.callbacks or request.chain) and not stored.get("children"):
        return False  # no proof that the callbacks were sent: the task may have stored its state itself
    if request.chord and task_context.needs_own_run(task.app, vars(request)):
        whole = ChordState(backend, str(request.group), is_ordered=backend.are_chords_ordered)
        return not backend.count_chord_part(whole, request, states.SUCCESS, stored["result"])
    soft_limit.end()  # the function has ended, in an earlier delivery
    if request.chord:
        # The task may have stored its result itself, without counting it. No task counts twice.
        request.chord = chord_bodies.guarded(task, request, request.chord)
        backend.on_chord_part_return(request, states.SUCCESS, stored["result"])
    return True
