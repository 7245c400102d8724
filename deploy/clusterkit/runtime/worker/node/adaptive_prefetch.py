"""Adapts a prefork worker's prefetch count to the duration of its tasks.

With too little prefetch, a process spends more time waiting for the broker than running short tasks. With too
much, tasks wait behind a long task while other workers are idle. The worker reviews its prefetch count every
second. Tasks that still get stuck behind a long task are requeued if their queue has another consumer.
An idle worker returns to the smallest count, so that the broker orders the next tasks by their priority.

A finished task's message counts until the store has flushed the result and the broker the acknowledgement.
The count covers that *settling time* too, or a slow disk would leave the processes without messages.
"""

from __future__ import annotations

import math
import os
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from celery import bootsteps
from celery.utils.log import get_logger

from clusterkit.runtime.contract.queues import named
from clusterkit.runtime.core.config import profiles
from clusterkit.runtime.worker.node import resize
from clusterkit.runtime.worker.settle.requeue import (
    may_requeue,
    own_consumers,
    requeue_waiting,
    unacknowledged_by_tag,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from clusterkit.runtime.worker.node.queue_depth import Querying

logger = get_logger(__name__)

#: The possible prefetch multipliers. There are few, because each change creates a consumer on the broker.
_MULTIPLIERS: Final = (240, 160, 110, 60, 16, 8, 4, 2, 1)
#: A multiplier of 2 only hides the settling time, so it is used if that is this share of a task's duration.
_MIN_GAIN: Final = 0.15
#: The settling time as a multiple of the wait for the store: the broker usually has the same kind of disk.
_SETTLING: Final = 2
#: Weight of the newest wait for the store.
_WEIGHT: Final = 0.3
#: Hysteresis: the count is lowered only when the prefetched work exceeds this multiple of `max_wait`.
_SLACK: Final = 1.5
#: Tasks per process and second below which prefetching gains nothing and the mean duration is unreliable.
_MIN_SAMPLE: Final = 10
#: Seconds after which even the only consumer of a queue requeues a prefetched message. The broker's consumer
#: timeout allows 300 s beyond the time limit (`clusterkit.ops.config.topology.consumer_timeout`).
MAX_HOLD: Final = 60.0
#: Seconds between two queries for another consumer.
_QUERY_INTERVAL: Final = 1.0


@dataclass
class Sample:
    """The number and total run time of recently finished tasks, used to tune the prefetch count."""

    on_full: Callable[[float], None]
    """Called with the mean duration in seconds once there are ``full_at`` tasks."""
    full_at: float
    tasks: int = 0
    seconds: float = 0.0
    has_grown: bool = False
    store_wait: float = 0.0
    """The recent seconds from a task's end until the store has confirmed its result."""

    def add_wait(self, seconds: float) -> None:
        """Record that the store took ``seconds`` to confirm a result. 0 means that none was stored."""
        if seconds:
            self.store_wait += _WEIGHT * (seconds - self.store_wait)

    def add(self, tasks: int, seconds: float) -> None:
        """Count a batch of ``tasks`` that took ``seconds`` in total."""
        self.tasks += tasks
        self.seconds += seconds
        self.has_grown = True
        if self.tasks >= self.full_at:
            self.on_full(self.seconds / self.tasks)

    def clear(self) -> None:
        """Reset the task count and the run time to zero."""
        self.tasks, self.seconds = 0, 0.0


class AdaptivePrefetch:
    """Adjusts the prefetch multiplier of ``consumer`` to the measured duration of its recent tasks."""

    def __init__(self, consumer: Querying) -> None:
        self._consumer = consumer
        self._max_wait = profiles.max_wait()
        self._highest = int(os.environ.get(profiles.MAX_PREFETCH_VARIABLE, _MULTIPLIERS[0]))
        self.sample = Sample(self._adapt, full_at=_MIN_SAMPLE * consumer.controller.concurrency)
        self._waiting_before = 0
        self._was_idle = False
        #: The queues whose consumer count was requested, and the earliest time for the next query.
        self._queried: set[str | None] = set()
        self._next_query = 0.0
        #: The multiplier to change to when the broker reports another consumer.
        self._smaller: int | None = None
        #: The queues that the broker has yet to report as empty before an idle worker resets its multiplier.
        self._maybe_empty: set[str] = set()
        consumer.depths.listeners.append(self._on_queue_depth)
        consumer.timer.call_repeatedly(resize.INTERVAL, self.review)

    def review(self) -> None:
        """Adapt the prefetch count to the tasks that have finished since the last review."""
        tasks, seconds = self.sample.tasks, self.sample.seconds
        slots = self._consumer.controller.semaphore
        was_idle, self._was_idle = self._was_idle, not tasks and slots.value == slots.initial_value
        if was_idle and not self._was_idle and tasks < self.sample.full_at < math.inf:
            return  # the work has only just begun, and a slow disk delays its first sample
        self.sample.clear()
        before, self._waiting_before = self._waiting_before, len(self._consumer.waiting)
        self._maybe_empty = set()
        if not tasks and self._may_reset():
            task_consumer = self._consumer.task_consumer
            self._maybe_empty = {queue.name for queue in task_consumer.queues} - task_consumer.suspended
            self._consumer.depths.query(self._maybe_empty)
        if tasks >= self._min_sample():
            self._adapt(seconds / tasks)
            return
        # After an idle period nothing is known about the next tasks, so adapt as soon as enough have run.
        self.sample.full_at = self._min_sample() if slots.value == slots.initial_value else math.inf
        if tasks < min(before, self._waiting_before):  # most tasks are waiting for seconds
            self._consumer.call_soon(self.requeue_excess)

    def _may_reset(self) -> bool:
        """Return whether the multiplier is raised although a process is idle and no task has just run."""
        consumer = self._consumer
        if consumer.prefetch_multiplier == 1 or self.sample.tasks or not self._is_consuming():
            return False
        return bool(unacknowledged_by_tag(consumer).total() < consumer.controller.concurrency)

    def _reset(self) -> None:
        if self._may_reset():
            self._set_multiplier(1)
            resize.update_prefetch(self._consumer)  # now, while no message is on its way to this worker

    def _min_sample(self) -> int:
        # With a multiplier of 1, a process also idles for the settling time of each task.
        return round(self._consumer.controller.concurrency / (1 / _MIN_SAMPLE + self._settling())) or 1

    def _settling(self) -> float:
        return min(_SETTLING * self.sample.store_wait, self._max_wait)  # a stall says nothing about the disk

    def _adapt(self, mean_seconds: float) -> None:
        self.sample.full_at = math.inf
        current = self._consumer.prefetch_multiplier
        seconds = self._max_wait + self._settling()
        best = next((each for each in _MULTIPLIERS if each * mean_seconds <= seconds), 1)
        if best == _MULTIPLIERS[-2] and self._settling() < _MIN_GAIN * mean_seconds:
            best = 1
        best = min(best, self._highest, resize.MAX_PREFETCH // self._consumer.controller.concurrency)
        self._smaller = None
        if best > current:
            self._set_multiplier(best)
            # Tasks get faster in larger batches, so measure their duration again soon.
            self.sample.full_at = self.sample.tasks + self._consumer.initial_prefetch_count * 2
        elif best < current and current * mean_seconds > _SLACK * seconds and self._is_consuming():
            # A smaller prefetch cancels a consumer, and the broker then requeues what was on its way to it.
            # That disturbs the order, so it is done only if another node can take the tasks.
            self._smaller = best
            self._consumer.depths.query(queue.name for queue in self._consumer.task_consumer.queues)

    def _is_consuming(self) -> bool:
        return bool(self._consumer.blueprint.state == bootsteps.RUN and self._consumer.task_consumer)

    def _set_multiplier(self, multiplier: int) -> None:
        self._smaller = None
        if multiplier != self._consumer.prefetch_multiplier:
            logger.info("prefetching %d messages per process from now on", multiplier)
            resize.set_prefetch_target(self._consumer, self._consumer.controller.concurrency, multiplier)

    def requeue_excess(self) -> None:
        """Requeue the prefetched tasks that are stuck behind long tasks.

        Tasks are requeued only if their queue has another consumer, or if they have waited for 60 seconds.
        """
        excess, now = self._excess(), time.monotonic()
        if excess and now - excess[0].message.arrived > MAX_HOLD:
            self._requeue()
        elif excess and (self.sample.has_grown or now >= self._next_query):
            self._next_query, self.sample.has_grown = now + _QUERY_INTERVAL, False
            self._queried = {named(each.message.delivery_info) for each in excess}
            names = (queue.name for queue in self._consumer.task_consumer.queues)
            self._consumer.depths.query(name for name in names if name in self._queried)

    def _excess(self) -> list[Any]:
        consumer = self._consumer
        consumer.parse_waiting()
        requests = [each.request for each in consumer.waiting if may_requeue(each.request)]
        if consumer.prefetch_multiplier > 1:
            return requests
        # Even with a multiplier of 1, each queue delivers one message per slot.
        minimum = consumer.controller.concurrency * len(consumer.task_consumer.queues)
        return requests if len(requests) > minimum else []

    def _on_queue_depth(self, queue: str, ready: int, consumers: int) -> None:
        if queue in self._maybe_empty and not ready:
            self._maybe_empty.remove(queue)
            if not self._maybe_empty:
                self._consumer.call_soon(self._reset)
        requeue = queue in self._queried and self._consumer.waiting
        if (requeue or self._smaller) and consumers > own_consumers(self._consumer, queue):
            if self._smaller:
                self._set_multiplier(self._smaller)
            if requeue:
                self._consumer.call_soon(self._requeue, queue)  # only the loop may wait for the broker
        self._queried.discard(queue)

    def _requeue(self, queue: str | None = None) -> None:

        def leaving() -> set[Any]:
            self._consumer.parse_waiting()
            requests = filter(may_requeue, (invocation.request for invocation in self._consumer.waiting))
            return {each for each in requests if queue in {None, named(each.message.delivery_info)}}

        if not leaving():
            return
        self.sample.clear()  # the earlier, short tasks no longer predict anything
        self._set_multiplier(1)
        resize.update_prefetch(self._consumer, leaving=leaving())  # first, or the broker redelivers them here
        # Including those that arrived before the broker replied: nothing would requeue them later.
        count = requeue_waiting(self._consumer, leaving())
        logger.info("requeued %d prefetched messages that waited behind long tasks", count)
