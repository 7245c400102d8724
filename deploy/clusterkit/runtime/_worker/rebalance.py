"""A node with several queues leaves to other nodes what it has no slot for.

On quorum queues the prefetch is of each queue. So a node whose slots all run long tasks of one queue still
takes as many of the next, and they would wait here beside an idle node. Such tasks go back, and the node
takes none of their queue until one of its own has ended (docs/decisions/0071).
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any, Final

from celery import bootsteps
from celery.utils.log import get_logger
from celery.worker.state import active_requests

from clusterkit.runtime._config import profiles
from clusterkit.runtime._config.queues import named
from clusterkit.runtime._worker import requeue, resize
from clusterkit.runtime._worker.request import held
from clusterkit.runtime._worker.workload import slots

if TYPE_CHECKING:
    import logging

logger: logging.Logger = get_logger(__name__)

#: Seconds after which a task has waited long, and between two looks for such tasks.
LONG: Final = 1.0


class Surplus:
    """Gives back what waits at a worker's ``consumer`` while other nodes could run it."""

    def __init__(self, consumer: Any) -> None:
        self._consumer = consumer
        self._most_wait = profiles.most_wait()
        consumer.depths.listeners.append(self._told)
        consumer.timer.call_repeatedly(LONG, self.look)

    def look(self) -> None:
        """Ask the broker about the queues whose tasks have waited long here."""
        if self._consumes() and len(self._consumer.task_consumer.queues) > 1:
            self._consumer.depths.ask(self._waited_long())

    def _consumes(self) -> bool:
        consumer = self._consumer
        runs = consumer.blueprint.state == bootsteps.RUN and consumer.connection and consumer.task_consumer
        return bool(runs and not consumer.qos_global)  # classic queues share one prefetch

    def _waited_long(self) -> set[str]:
        since = time.monotonic() - LONG
        queues = {_queue_of(each) for each in self._leavers() if each.message.arrived < since}
        return {queue.name for queue in self._consumer.task_consumer.queues if queue.name in queues}

    def _leavers(self) -> list[Any]:
        return [each for each in requeue.waiting(self._consumer) if requeue.may_leave(each)]

    def _told(self, queue: str, ready: int, consumers: int) -> None:
        # While tasks wait at the broker, too, no node is idle: ours would only come back.
        if self._consumes() and not ready and consumers > requeue.consumers_here(self._consumer, queue):
            self._consumer.call_soon(self._leave, queue)  # only the loop may wait for the broker

    def _leave(self, queue: str) -> None:
        tasks = self._consumer.task_consumer
        if not self._consumes() or len(tasks.queues) == 1 or queue not in self._waited_long():
            return
        running = held(active_requests)
        tasks.paused.add(queue)
        resize.set_prefetch(self._consumer)  # first, or the broker sends them here again
        given = requeue.send_back(self._consumer, {one for one in self._leavers() if _queue_of(one) == queue})
        logger.info("%d messages went back to queue %s: all slots here are taken", given, queue)
        self._resume(tasks, queue, running)

    def _resume(self, tasks: Any, queue: str, running: set[Any]) -> None:
        """Take from ``queue`` again once a slot is free, or one of the requests ``running`` has ended."""
        if tasks is not self._consumer.task_consumer or not self._consumes():
            return  # a new connection begins with all queues
        size, taken = slots(self._consumer)
        if taken >= size and running and running <= held(active_requests):
            self._consumer.timer.call_after(self._most_wait, self._resume, (tasks, queue, running))
            return
        tasks.paused.discard(queue)
        tasks.fits = False
        resize.fit_prefetch(self._consumer)
        self._consumer.depths.ask([queue])  # the answer wakes a loop of greenlets, which may wait for seconds


def _queue_of(request: Any) -> str | None:
    return named(request.message.delivery_info)
