"""Requeues prefetched tasks that a fully busy worker with several queues cannot start.

On quorum queues the prefetch count applies to each queue. A worker that is busy with long tasks from one
queue still prefetches from the others, and those tasks would wait while another worker is idle. The worker
requeues them, and stops consuming from their queue until a running task finishes.

Each requeue counts towards `delivery_limit`, so a message is requeued only a few times.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any, Final

from celery.utils.log import get_logger
from celery.worker.state import active_requests

from clusterkit.runtime.compat.internals import snapshot
from clusterkit.runtime.contract.queues import named
from clusterkit.runtime.core.config import profiles
from clusterkit.runtime.worker.node import resize
from clusterkit.runtime.worker.node.workload import slot_usage
from clusterkit.runtime.worker.protocols import is_consuming
from clusterkit.runtime.worker.settle import requeue

if TYPE_CHECKING:
    from clusterkit.runtime.worker.node.queue_depth import Querying

logger = get_logger(__name__)

#: Seconds that a task may wait for a slot, and the interval between checks.
LONG_WAIT: Final = 1.0


class Rebalancer:
    """Requeues prefetched tasks that this worker is too busy to start, so that idle workers can run them."""

    def __init__(self, consumer: Querying) -> None:
        self._consumer = consumer
        self._max_wait = profiles.max_wait()
        consumer.depths.listeners.append(self._on_queue_depth)
        consumer.timer.call_repeatedly(LONG_WAIT, self.check)

    def check(self) -> None:
        """Look for prefetched tasks that have waited in this worker for over `LONG_WAIT` seconds.

        Request the message and consumer counts of their queues from the broker. When the reply arrives,
        `_on_queue_depth` decides whether to requeue the tasks.
        """
        if self._is_active() and len(self._consumer.task_consumer.queues) > 1:
            self._consumer.depths.query(self._stalled_queues())

    def _is_active(self) -> bool:
        # Classic queues share one prefetch count.
        return is_consuming(self._consumer) and not self._consumer.qos_global

    def _stalled_queues(self) -> set[str]:
        cutoff = time.monotonic() - LONG_WAIT
        queues = {_queue_of(each) for each in self._candidates() if each.message.arrived < cutoff}
        return {queue.name for queue in self._consumer.task_consumer.queues if queue.name in queues}

    def _candidates(self) -> list[Any]:
        return [each for each in requeue.waiting(self._consumer) if requeue.may_requeue(each)]

    def _on_queue_depth(self, queue: str, ready: int, consumers: int) -> None:
        # If the queue has ready messages, no worker is idle, and requeued tasks would only return.
        if self._is_active() and not ready and consumers > requeue.own_consumers(self._consumer, queue):
            self._consumer.call_soon(self._pause, queue)  # only the loop may wait for the broker

    def _pause(self, queue: str) -> None:
        tasks = self._consumer.task_consumer
        if not self._is_active() or len(tasks.queues) == 1 or queue not in self._stalled_queues():
            return
        running = snapshot(active_requests)
        tasks.paused.add(queue)
        resize.update_prefetch(self._consumer)  # first, or the broker redelivers them here
        self._consumer.parse_waiting()
        requests = {each for each in self._candidates() if _queue_of(each) == queue}
        count = requeue.requeue_waiting(self._consumer, requests)
        logger.info("%d messages requeued to queue %s: all slots of this worker are busy", count, queue)
        self._resume(tasks, queue, running)

    def _resume(self, tasks: Any, queue: str, running: set[Any]) -> None:
        if tasks is not self._consumer.task_consumer or not self._is_active():
            return  # a new connection starts with all queues
        size, busy = slot_usage(self._consumer)
        if busy >= size and running and running <= snapshot(active_requests):
            self._consumer.timer.call_after(self._max_wait, self._resume, (tasks, queue, running))
            return
        tasks.paused.discard(queue)
        tasks.fits = False
        resize.update_prefetch_soon(self._consumer)
        self._consumer.depths.query([queue])  # the reply wakes a gevent loop, which may block for seconds


def _queue_of(request: Any) -> str | None:
    return named(request.message.delivery_info)
