"""How many messages a node with processes takes in advance: as much work as it begins within a moment.

With none in advance a process waits for the broker after each task, for longer than a short task runs. With
many, tasks wait here behind a long one while other nodes have nothing to do. So the node looks each second
how long its tasks take, and after a pause as soon as enough have run. What waits behind tasks that turn out
long all the same goes back to its queue.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Any, Final

from celery.utils.log import get_logger

from clusterkit.runtime.base import profiles
from clusterkit.runtime.worker import resize
from clusterkit.runtime.worker.giveback import may_leave, send_back

if TYPE_CHECKING:
    import logging

logger: logging.Logger = get_logger(__name__)

#: Messages for each process; few steps, for each change costs the broker a consumer.
_STEPS: Final = (60, 16, 8, 4, 1)
#: Less is taken when what there is takes longer than this many times `most_wait`: not at each small change.
_SLACK: Final = 1.5
#: Tasks for each process in a second, below which there is nothing to gain, and nothing to go by.
_ENOUGH: Final = 10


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
        consumer.timer.call_repeatedly(resize.INTERVAL, self.look)

    def ran(self, tasks: int, seconds: float) -> None:
        """Note that so many ``tasks`` took ``seconds``, one after the other."""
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
        if best > now or now * mean > _SLACK * self._most_wait:
            self._take(best)

    def _take(self, multiplier: int) -> None:
        if multiplier != self._consumer.prefetch_multiplier:
            logger.info("%d messages for each process are taken from now on", multiplier)
            resize.want(self._consumer, self._consumer.controller.concurrency, multiplier)

    def give_back(self) -> None:
        """Have other nodes run what waits here behind long tasks; what came back often stays."""
        leaving = [each for each in self.waiting if may_leave(each)]
        if not leaving or (self._consumer.prefetch_multiplier == 1 and len(leaving) <= self._fewest()):
            return
        self._tasks, self._seconds = 0, 0.0  # the short ones before these say nothing any more
        self._take(1)
        # First, or the broker sends them here again.
        resize.set_prefetch(self._consumer, leaving=leaving)
        # With those that arrived before the broker had answered: nothing would take them away later.
        given = send_back(self._consumer, set(filter(may_leave, self.waiting)))
        logger.info("%d messages went back to their queues: the tasks before them take long", given)

    def _fewest(self) -> int:
        """Return how many may wait here with nothing taken in advance: each may be the next to run."""
        return int(self._consumer.controller.concurrency * len(self._consumer.task_consumer.queues))
