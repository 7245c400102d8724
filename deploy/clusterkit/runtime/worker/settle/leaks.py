"""Recovers unacknowledged messages and pool slots that belong to no waiting or running task.

The worker normally acknowledges or rejects every message. If a bug makes it miss one, that message counts
against the prefetch limit until the connection closes, possibly for months. Likewise, a pool slot (the
capacity to run one task) that is never released reduces the worker's concurrency.
"""

from __future__ import annotations

import time
import weakref
from collections import deque
from typing import Any, Final, Protocol

from celery import bootsteps
from celery.utils.log import get_logger
from celery.worker.state import active_requests, reserved_requests, task_ready

from clusterkit.runtime.compat.internals import snapshot
from clusterkit.runtime.compat.worker import prefork
from clusterkit.runtime.compat.worker.consumer import slot_waiters
from clusterkit.runtime.contract.replies import Leak, Leaks, Stats
from clusterkit.runtime.worker.settle.requeue import Backlog

logger = get_logger(__name__)

#: Seconds between checks. A leak must show in two in a row: in one, a request may be on its way to the pool.
INTERVAL: Final = 10.0
#: The number of recently leaked messages in ``inspect stats``.
_LISTED: Final = 5


class _Consumer(Backlog, Protocol):
    batches: Any


class LeakCheckStep(bootsteps.StartStopStep):
    """Bootstep that periodically requeues messages and frees pool slots that belong to no current task."""

    requires = ("celery.worker.consumer.tasks:Tasks",)

    def __init__(self, consumer: _Consumer, **kwargs: Any) -> None:
        super().__init__(consumer, **kwargs)
        self._finder = LeakFinder(consumer)
        # Once, not per connection: on gevent and eventlet a cancelled timer keeps firing.
        if consumer.timer is not None:  # an empty timer is falsy
            consumer.timer.call_repeatedly(INTERVAL, self._finder.check)

    def info(self, _consumer: _Consumer) -> Stats:
        """Add the numbers of recovered messages and pool slots to the output of ``celery inspect stats``."""
        return {"clusterkit_stuck": self._finder.to_json()}


class LeakFinder:
    """Finds unacknowledged messages and reserved pool capacity that belong to no waiting or running task."""

    def __init__(self, consumer: _Consumer) -> None:
        self._consumer = consumer
        self._suspects: weakref.WeakSet[Any] = weakref.WeakSet()
        self._suspect_slots = self._messages = self._slots = 0
        self._last: deque[Leak] = deque(maxlen=_LISTED)

    def to_json(self) -> Leaks:
        """Return how many messages and pool slots were found without a task, and released."""
        return {"messages": self._messages, "slots": self._slots, "last": list(self._last)}

    def check(self) -> None:
        """Requeue unacknowledged messages, and free pool slots, that belong to no waiting or running task.

        A leak must show in two calls in a row, because a task may just be on its way to the pool.
        """
        if self._consumer.blueprint.state != bootsteps.RUN:
            return
        orphans = self._orphans()
        leaked = orphans & set(self._suspects)
        for request in leaked:
            self._requeue(request)
        self._suspects = weakref.WeakSet(orphans - leaked)
        self._release_slots()

    def _orphans(self) -> set[Any]:
        consumer = self._consumer
        invocations = consumer.batches.invocations() if consumer.batches else consumer.waiting
        waiting = [
            *(invocation.request for invocation in invocations),
            *(request for _, args, _ in slot_waiters(consumer.controller.semaphore) for request in args),
        ]
        known = set(map(id, waiting))
        requests = snapshot(reserved_requests) | snapshot(active_requests)
        return {each for each in requests if id(each) not in known and not consumer.boundary.is_in_pool(each)}

    def _requeue(self, request: Any) -> None:
        if request.acknowledged:  # only a stale entry in Celery's worker state
            task_ready(request)
            return
        logger.error("requeueing leaked task %s[%s]: it is not waiting or running", request.name, request.id)
        self._messages += 1
        self._last.append({"task": request.name, "id": request.id, "when": time.time()})
        try:
            request.reject(requeue=True)
        finally:
            task_ready(request)

    def _release_slots(self) -> None:
        pool, slots = self._consumer.pool, self._consumer.controller.semaphore
        if not pool.uses_semaphore or slots is None:
            return
        missing = slots.initial_value - slots.value - len(prefork.jobs(pool))
        leaked = min(missing, self._suspect_slots)
        if leaked > 0:
            logger.error("released %d leaked pool slots that had no job", leaked)
            self._slots += leaked
            for _ in range(leaked):
                slots.release()
        self._suspect_slots = missing - max(leaked, 0)
