"""Messages and slots that a worker node holds for nothing: found, named, and given back.

A message that is not acknowledged keeps its place in the prefetch until the connection ends, which may be
months. ``guard`` sees to it that each is settled; this finds what slipped through, and
lost slots of a pool of processes, so that a node never works with less than it has and nobody knows.
"""

from __future__ import annotations

import time
import weakref
from collections import deque
from typing import TYPE_CHECKING, Any, Final

from celery import bootsteps
from celery.utils.log import get_logger
from celery.worker.state import active_requests, reserved_requests, task_ready

from clusterkit.runtime._worker.request import held

if TYPE_CHECKING:
    import logging
    from collections.abc import Iterator

logger: logging.Logger = get_logger(__name__)

#: Seconds between two looks. What is nowhere in two of them is taken for stuck: within a look, one of its
#: steps may just be on its way from a queue of the node to its pool.
INTERVAL: Final = 10.0
#: The last ones that a node tells of.
_TOLD: Final = 5
#: Under this name `inspect stats` has what was found.
STATS: Final = "clusterkit_stuck"


class StuckStep(bootsteps.StartStopStep):
    """The step of a consumer's start that begins to look, and tells `inspect stats` what was found."""

    requires = ("celery.worker.consumer.tasks:Tasks",)

    def __init__(self, consumer: Any, **kwargs: Any) -> None:
        super().__init__(consumer, **kwargs)
        self._finder = Finder(consumer)
        # Once, for all connections: a timer of greenlets that was cancelled goes on.
        if consumer.timer is not None:  # an empty one counts as false
            consumer.timer.call_repeatedly(INTERVAL, self._finder.look)

    def info(self, consumer: Any) -> dict[str, Any]:  # noqa: ARG002 - Celery's signature
        """Return what `inspect stats` says of it."""
        return {STATS: self._finder.to_json()}


class Finder:
    """Looks for what a worker's ``consumer`` holds for nothing."""

    def __init__(self, consumer: Any) -> None:
        self._consumer = consumer
        self._suspects: weakref.WeakSet[Any] = weakref.WeakSet()
        self._missing = 0
        self._messages = self._slots = 0
        self._last: deque[dict[str, Any]] = deque(maxlen=_TOLD)

    def to_json(self) -> dict[str, Any]:
        """Return how many were found since the node's start, and the last messages: task, id, when."""
        return {"messages": self._messages, "slots": self._slots, "last": list(self._last)}

    def look(self) -> None:
        """Give back what was nowhere at the last look either."""
        if self._consumer.blueprint.state != bootsteps.RUN:
            return
        nowhere = set(self._nowhere())
        for request in nowhere & set(self._suspects):
            self._give_back(request)
            nowhere.discard(request)
        self._suspects = weakref.WeakSet(nowhere)
        self._look_for_slots()

    def _nowhere(self) -> Iterator[Any]:
        """Yield the requests that neither wait for a slot nor are in the pool."""
        waiting = {id(request) for request in _waiting(self._consumer)}
        for request in held(reserved_requests) | held(active_requests):
            if id(request) not in waiting and not self._consumer.guard.runs(request):
                yield request

    def _give_back(self, request: Any) -> None:
        if request.acknowledged:  # it only looks as if it were there
            task_ready(request)
            return
        logger.error(
            "task %s[%s] was held for nothing: it neither waits nor runs; its message goes back to its queue",
            request.name,
            request.id,
        )
        self._messages += 1
        self._last.append({"task": request.name, "id": request.id, "when": time.time()})
        try:
            request.reject(requeue=True)
        finally:
            task_ready(request)

    def _look_for_slots(self) -> None:
        missing = _missing_slots(self._consumer)
        lost = min(missing, self._missing)
        if lost > 0:
            logger.error("%d slots of the pool were taken by nothing; they are free again", lost)
            self._slots += lost
            for _ in range(lost):
                self._consumer.controller.semaphore.release()
        self._missing = missing - max(lost, 0)


def _waiting(consumer: Any) -> Iterator[Any]:
    """Yield what waits in a worker's main process for a slot; a pool of threads takes all at once."""
    if consumer.slots:
        yield from consumer.slots.waiting
    if consumer.batches:
        yield from consumer.batches.requests()
    semaphore = consumer.controller.semaphore
    for _, args, _ in getattr(semaphore, "_waiting", None) or ():
        yield from args


def _missing_slots(consumer: Any) -> int:
    """Return how many slots of a pool of processes are taken, and have no job."""
    if not consumer.pool.uses_semaphore or consumer.controller.semaphore is None:
        return 0
    slots = consumer.controller.semaphore
    return int(slots.initial_value - slots.value - len(consumer.pool._pool._cache))  # noqa: SLF001 - billiard's
