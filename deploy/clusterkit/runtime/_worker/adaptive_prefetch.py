"""How many messages a node with processes takes in advance: as much work as it begins within a moment.

With none in advance a process waits for the broker after each task, for longer than a short task runs. With
many, tasks wait here behind a long one while other nodes have nothing to do. So the node looks each second
how long its tasks take, and after a pause as soon as enough have run. What waits behind tasks that turn out
long all the same is requeued if the queue has another consumer. Otherwise it stays, in order.
"""

from __future__ import annotations

import time
from collections import deque
from typing import TYPE_CHECKING, Any, Final

from celery import bootsteps
from celery.utils.log import get_logger

from clusterkit.runtime._config import profiles
from clusterkit.runtime._config.queues import named
from clusterkit.runtime._worker import resize
from clusterkit.runtime._worker.requeue import consumers_here, may_leave, send_back

if TYPE_CHECKING:
    import logging

logger: logging.Logger = get_logger(__name__)

#: Messages for each process; few steps, for each change costs the broker a consumer.
_STEPS: Final = (60, 16, 8, 4, 1)
#: Less is taken when what there is takes longer than this many times `most_wait`: not at each small change.
_SLACK: Final = 1.5
#: Tasks for each process in a second, below which there is nothing to gain, and nothing to go by.
_ENOUGH: Final = 10
#: Seconds after which even the only consumer of a queue requeues a prefetched message. The broker's consumer
#: timeout allows 300 s beyond the time limit (`clusterkit.ops.config.topology.consumer_timeout`).
MAX_HOLD: Final = 60.0
#: Seconds between two queries for another consumer.
_QUERY_INTERVAL: Final = 1.0


class Ahead:
    """Fits what a worker's ``consumer`` takes in advance to how long its tasks take."""

    def __init__(self, consumer: Any) -> None:
        self._consumer = consumer
        self._most_wait = profiles.most_wait()
        self._tasks, self._seconds = 0, 0.0
        #: Whether the node had nothing to do, so that nothing is known of the tasks that come now.
        self._rested = True
        #: The tasks that wait at the node, which `Batches` keeps; and how many did at the last look.
        self.waiting: deque[Any] = deque()
        self._waited = 0
        #: The queues whose consumer count was requested, and the earliest time for the next query.
        self._queried: set[str | None] = set()
        self._next_query = 0.0
        #: The multiplier to change to when the broker reports another consumer.
        self._smaller: int | None = None
        consumer.depths.listeners.append(self._counted)
        consumer.timer.call_repeatedly(resize.INTERVAL, self.look)

    def ran(self, tasks: int, seconds: float) -> None:
        """Note that so many ``tasks`` took ``seconds``, one after the other."""
        self._next_query = 0.0
        self._tasks += tasks
        self._seconds += seconds
        if self._rested and self._tasks >= self._enough():
            self._fit(self._seconds / self._tasks)

    def look(self) -> None:
        """Take more or less in advance, as the tasks since the last look were."""
        tasks, seconds = self._tasks, self._seconds
        self._tasks, self._seconds = 0, 0.0
        waited, self._waited = self._waited, len(self.waiting)
        if tasks < self._enough():
            slots = self._consumer.controller.semaphore
            self._rested = slots.value == slots.initial_value
            if tasks < min(waited, self._waited):  # now and then one ends, and most wait for seconds
                self._consumer.call_soon(self.give_back)
        else:
            self._fit(seconds / tasks)

    def _enough(self) -> int:
        return int(_ENOUGH * self._consumer.controller.concurrency)

    def _fit(self, mean: float) -> None:
        """Take what suits tasks that take ``mean`` seconds."""
        self._rested = False
        now = self._consumer.prefetch_multiplier
        best = next((step for step in _STEPS if step * mean <= self._most_wait), 1)
        self._smaller = None
        if best > now:
            self._take(best)
        elif best < now and now * mean > _SLACK * self._most_wait and self._consumes():
            # A smaller prefetch cancels a consumer, and the broker then requeues what was on its way to it.
            # That disturbs the order, so it is done only if another node can take the tasks.
            self._smaller = best
            self._consumer.depths.ask(queue.name for queue in self._consumer.task_consumer.queues)

    def _consumes(self) -> bool:
        return bool(self._consumer.blueprint.state == bootsteps.RUN and self._consumer.task_consumer)

    def _take(self, multiplier: int) -> None:
        self._smaller = None
        if multiplier != self._consumer.prefetch_multiplier:
            logger.info("%d messages for each process are taken from now on", multiplier)
            resize.want(self._consumer, self._consumer.controller.concurrency, multiplier)

    def give_back(self) -> None:
        """Requeue the tasks that wait behind long ones, once the broker has reported another consumer."""
        leaving, now = self._excess(), time.monotonic()
        if leaving and now - leaving[0].message.arrived > MAX_HOLD:
            self._requeue()
        elif leaving and now >= self._next_query:
            self._next_query = now + _QUERY_INTERVAL
            self._queried = {named(each.message.delivery_info) for each in leaving}
            names = (queue.name for queue in self._consumer.task_consumer.queues)
            self._consumer.depths.ask(name for name in names if name in self._queried)

    def _excess(self) -> list[Any]:
        leaving = [each for each in self.waiting if may_leave(each)]
        return leaving if self._consumer.prefetch_multiplier > 1 or len(leaving) > self._fewest() else []

    def _counted(self, queue: str, _ready: int, consumers: int) -> None:
        requeue = queue in self._queried and self.waiting
        if (requeue or self._smaller) and consumers > consumers_here(self._consumer, queue):
            if self._smaller:
                self._take(self._smaller)
            if requeue:
                self._consumer.call_soon(self._requeue, queue)  # only the loop may wait for the broker
        self._queried.discard(queue)

    def _requeue(self, queue: str | None = None) -> None:
        """Lower the prefetch and requeue the waiting tasks of ``queue``, or of all queues."""

        def leaving() -> set[Any]:
            return {
                each
                for each in self.waiting
                if may_leave(each) and queue in {None, named(each.message.delivery_info)}
            }

        if not leaving():
            return
        self._tasks, self._seconds = 0, 0.0  # the earlier, short tasks no longer predict anything
        self._take(1)
        resize.set_prefetch(self._consumer, leaving=leaving())  # first, or the broker sends them here again
        # Including those that arrived before the broker replied: nothing would requeue them later.
        count = send_back(self._consumer, leaving())
        logger.info("requeued %d prefetched messages that waited behind long tasks", count)

    def _fewest(self) -> int:
        """Return how many may wait here with nothing taken in advance: each may be the next to run."""
        return int(self._consumer.controller.concurrency * len(self._consumer.task_consumer.queues))
