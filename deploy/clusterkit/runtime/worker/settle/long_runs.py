"""Requeues a long task before its queue fills the broker's disk. The exporter decides when (`queue_watch`).

Before RabbitMQ 4.3, a queue keeps every message since its oldest unacknowledged one. A rejected message would
keep its place in that log, so the node publishes a copy to the end of the queue, and acknowledges the
original. It stops the task as after a lost connection. A pool that cannot do that lets it run on.
"""

from __future__ import annotations

import json
import time
from typing import Any

from celery.utils.log import get_logger
from celery.worker.state import active_requests
from redis.exceptions import RedisError

from clusterkit.runtime.compat.internals import cancel_task, snapshot
from clusterkit.runtime.contract import queue_watch
from clusterkit.runtime.contract.counters import Pinning
from clusterkit.runtime.contract.headers import REDELIVERED, TURN, extended
from clusterkit.runtime.contract.queues import EXCHANGE, named
from clusterkit.runtime.core.config import capabilities
from clusterkit.runtime.worker.settle import failed_tasks

logger = get_logger(__name__)


def _runs() -> list[tuple[float, str, Any]]:
    """Return the seconds, the queue and the request of each running task that keeps its queue's log."""
    now = time.time()
    return [
        (now - request.time_start, named(request.delivery_info) or "", request)
        for request in snapshot(active_requests)
        if request.time_start and not request.acknowledged and not _is_compacted(request)
    ]


def _is_compacted(request: Any) -> bool:
    connection = getattr(request.message.channel, "connection", None)
    version = getattr(connection, "server_properties", {}).get("version")
    return not version or capabilities.of(version).compacts_logs


def oldest() -> dict[str, Pinning]:
    """Return, for the node's report, the oldest running task of each queue whose log it keeps."""
    return {
        queue: {"task": request.name, "id": request.id, "seconds": int(seconds)}
        for seconds, queue, request in sorted(_runs(), key=lambda run: run[0])
    }


def requeue(store: Any, pool: Any) -> None:
    """Requeue the running tasks that the exporter's record in the result ``store`` asks for."""
    if not _runs():
        return
    try:
        retained: dict[str, queue_watch.Retained] = json.loads(store.get(queue_watch.RETAINED) or "{}")
    except (RedisError, OSError):  # the node's report logs it
        return
    # Listed again, because a task may have ended while a greenlet waited for the store.
    for seconds, queue, request in _runs():
        after = retained[queue]["requeue_after"] if queue in retained else None
        can_move = hasattr(request, "release") and not request.acknowledged  # a custom Strategy's cannot
        if after is not None and seconds > after and can_move:
            _move(request, queue, pool, seconds)


def _move(request: Any, queue: str, pool: Any, seconds: float) -> None:
    why = f"it has run for {seconds:.0f} s, and queue {queue} would fill the broker's disk behind it"
    logger.error("Task %s[%s] is requeued: %s", request.name, request.id, why)
    headers = extended(request.message.headers, {REDELIVERED: True})
    headers.pop(TURN, None)
    request.acknowledged = True
    request.send_event("task-rejected", requeue=True, detail=f"Requeued: {why}")
    cancel_task(request, pool)
    failed_tasks.keeper(request.app, request.hostname).resend(request, headers, (EXCHANGE, queue))
