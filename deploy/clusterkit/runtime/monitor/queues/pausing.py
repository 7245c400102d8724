"""Record a queue's pause, tell workers to reload the pauses, and check that the change took effect."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final

from clusterkit.runtime.contract.actions import Outcome, Result
from clusterkit.runtime.contract.pauses import PREFIX, Pause
from clusterkit.runtime.contract.replies import PAUSES_COMMAND, PauseState
from clusterkit.runtime.errors import BadInputError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from celery import Celery
    from redis import Redis

UNSUPPORTED: Final = "cannot pause a queue: it runs in degraded mode"
#: The minimum timeout for replies, in seconds. The wait ends as soon as all nodes have replied.
_REPLY_TIMEOUT: Final = 5.0


def save(store: Redis, queue: str, who: str, reason: str) -> bool:
    """Record that ``queue`` is paused, unless it is already. Return whether this has changed anything.

    Raises:
        BadInputError: ``reason`` is empty.
        ClusterUnreachableError: the result store is full.
    """
    # Imported late, because a release imports this module, and needs neither Celery nor redis-py.
    from clusterkit.runtime.core.store.connection import failing_if_full  # noqa: PLC0415

    if not reason.strip():
        raise BadInputError(
            "the reason is empty",
            next_step="say why the queue is paused; the cluster's status shows that text",
        )
    record = Pause(queue, who, datetime.now(UTC).isoformat(timespec="seconds"), " ".join(reason.split()))
    with failing_if_full(f"pause queue {queue}"):
        return bool(store.set(PREFIX + queue, json.dumps(record.to_json()), nx=True))


def sync_pauses(app: Celery, nodes: int, seconds: float = 0) -> dict[str, PauseState]:
    """Tell all workers to reload the list of paused queues. Return their replies by Celery node name.

    ``nodes`` is the number of replies to wait for, and ``seconds`` the timeout (at least 5). A worker that
    does not support this control command replies with the key ``error``.
    """
    replies = app.control.broadcast(
        PAUSES_COMMAND, reply=True, timeout=max(seconds, _REPLY_TIMEOUT), limit=nodes
    )
    return {name: reply for answer in replies or () for name, reply in answer.items()}


def result(
    queue: str, pause: Pause | None, problems: Mapping[str, str], *, paused: bool, changed: bool
) -> Result:
    """Return the result of a pause or resume. ``problems`` has each node's `obstacle`, or ""."""
    if changed:
        message = f"Queue {queue} is {'paused' if paused else 'resumed'}."
    elif paused and pause:
        message = f"Queue {queue} was already paused by {pause.who}, whose reason stays: {pause.reason}."
    else:
        message = f"Queue {queue} was {'already' if paused else 'not'} paused."
    unconfirmed = [f"Worker node {node} {problem}." for node, problem in problems.items() if problem]
    if not changed:
        return Result(Outcome.ALREADY, " ".join([message, *unconfirmed]))
    return Result(Outcome.PARTLY if unconfirmed else Outcome.DONE, " ".join([message, *unconfirmed]))


def obstacle(state: PauseState, queue: str, *, paused: bool) -> str:
    """Return why a worker has not yet paused or resumed ``queue``, or "" if it has.

    ``state`` is the worker's reply to `sync_pauses`. ``paused`` is true for a pause, false for a resume.
    """
    if "known" not in state:
        return UNSUPPORTED if paused else ""
    if not state["known"] or (queue in state["paused"]) != paused:
        return "cannot read the pauses from the result store"
    return "has not finished the change" if queue in state["settling"] else ""
