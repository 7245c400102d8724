"""Continues a task that was interrupted at a checkpoint, by publishing its message again.

The task's process reports the position as a `Handover`. The main process, which has the unmodified message,
publishes a copy with that position, and acknowledges the original after the confirm (docs/decisions/0034).
"""

from __future__ import annotations

from typing import Any, Final

from celery.utils.log import get_logger
from celery.worker.state import task_ready
from redis.exceptions import RedisError

from clusterkit.runtime._compat.amqp.delays import delayed_key
from clusterkit.runtime._config import task_keys
from clusterkit.runtime._store import checkpoints, leases
from clusterkit.runtime._store.steps import Handover, Interrupted
from clusterkit.runtime._worker.settle import failed_tasks, failures
from clusterkit.runtime.contract.counters import counters
from clusterkit.runtime.contract.headers import CHECKPOINT, DELIVERIES, REDELIVERED, TURN, extended
from clusterkit.runtime.contract.queues import DELAY_EXCHANGE, EXCHANGE

logger = get_logger(__name__)

#: Seconds for which an interrupted task keeps its leases, unless it resumes earlier.
_KEYS_KEPT: Final = 60
#: Seconds by which a superseded run's message is delayed. It cannot be dropped: the other run may have none.
_STAND_BACK: Final = 60


def conclude(run: checkpoints.TaskRun, error: BaseException | None) -> None:
    """Store the position of a task whose function has returned, or has raised ``error``.

    Raises:
        Handover: the task was interrupted, even if it has caught `Interrupted`.
        CheckpointError: the task cannot resume, even if it has caught that error.
    """
    if error and failures.is_termination(error):
        return
    outcome = run.conclude(error)
    if isinstance(run, checkpoints.StoredRun) and isinstance(outcome, Interrupted):
        if str(outcome) != checkpoints.SUPERSEDED:
            _keep_keys(run)
        raise Handover(str(outcome), run.dump()) from None
    if outcome is not None and outcome is not error:
        raise outcome


def _keep_keys(run: checkpoints.StoredRun) -> None:
    """Reserve the task's leases for its next run, before the main process releases them."""
    name, request = run.task.name, run.request
    if rules := task_keys.rules_of({name: run.task}).get(name):
        try:
            for lease in leases.wanted(name, rules, request.args, request.kwargs):
                leases.keep(run.store, lease, request.id, _KEYS_KEPT)
        except (RedisError, OSError, task_keys.TaskKeyError) as error:
            logger.warning("Task %s[%s] must wait for its key again: %r", name, request.id, error)


def hand_over(request: Any, handover: Handover, queue: str) -> None:
    """Publish the message of the interrupted ``request`` to ``queue`` again, then acknowledge it."""
    reason, position = handover.args
    task_ready(request)
    if request.acknowledged and not request.is_orphan:  # terminated, or its message was requeued
        return
    logger.info("Task %s[%s] is interrupted at a checkpoint: %s", request.name, request.id, reason)
    counters.interrupted(request.type)
    dropped = (DELIVERIES, TURN)
    headers = {name: value for name, value in request.message.headers.items() if name not in dropped}
    # `expires` limits the wait for a first start. If the ack is lost, the flag lets one message be skipped.
    headers = extended(headers, {CHECKPOINT: position, REDELIVERED: True, "expires": None})
    stands_back = reason == checkpoints.SUPERSEDED
    route = (DELAY_EXCHANGE, delayed_key(_STAND_BACK, queue)) if stands_back else (EXCHANGE, queue)
    is_held, request.acknowledged = not request.acknowledged, True
    failed_tasks.keeper(request.app, request.hostname).resend(request, headers, route, is_held=is_held)
