"""Keeps Flower's pages responsive while task events arrive faster than Flower can apply them.

Flower 2.2 queues one callback per event in its event loop, so each step of a request waits for all of them.
Nothing limits that backlog, which fills the host's memory while workers run thousands of tasks per second.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from typing import Any, Final

from flower.events import Events, EventsState
from flower.utils.search import TaskSearchEngine

from clusterkit.runtime._util.backoff import Backoff

logger = logging.getLogger(__name__)

#: Events in the backlog. Flower keeps 10,000 tasks of three events each, so it would soon forget older ones.
_MAX_WAITING: Final = 50_000
#: Seconds for which the loop applies events before it attends to requests.
_SLICE: Final = 0.01
_upsert: Final = TaskSearchEngine.upsert


def patch_event_backlog() -> None:
    """Make Flower apply its backlog of events in short slices, in order. A full backlog drops the oldest.

    A task is indexed for searches once per slice, instead of once per event.
    """
    waiting: deque[tuple[Any, dict[str, Any]]] = deque(maxlen=_MAX_WAITING)
    scheduled, backoff = threading.Lock(), Backoff()

    def schedule(loop: Any) -> None:
        if waiting and scheduled.acquire(blocking=False):
            loop.add_callback(apply_slice, loop)

    def apply_slice(loop: Any) -> None:
        ends = time.monotonic() + _SLICE
        changed: set[Any] = set()
        state: Any = None  # Flower has only one. A task that it has loaded from disk has no `cluster_state`.
        TaskSearchEngine.upsert = lambda _, task: changed.add(task)
        try:
            while waiting and time.monotonic() < ends:
                state, event = waiting.popleft()
                state.event(event)
        finally:
            TaskSearchEngine.upsert = _upsert
            scheduled.release()
            schedule(loop)
            for task in changed:
                if task.uuid in state.tasks:
                    state.search_engine.upsert(task)

    def on_event(self: Any, event: dict[str, Any]) -> None:
        if len(waiting) == _MAX_WAITING and backoff.is_over():
            backoff.start()
            logger.warning("Flower is overloaded and skips events, so its counts of tasks are too low")
        waiting.append((self.state, event))
        schedule(self.io_loop)

    Events.on_event = on_event
    EventsState.heap_multiplier = 1  # Celery shifts this list of events for each event; Flower never reads it
