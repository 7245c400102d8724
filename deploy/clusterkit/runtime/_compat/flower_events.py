"""Keeps Flower's pages responsive while task events arrive faster than Flower can apply them.

Flower 2.2 queues one callback per event in its event loop, so each step of a request waits for all of them.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from typing import Any, Final

from flower.events import Events

#: Seconds for which the loop applies events before it attends to requests.
_SLICE: Final = 0.01


def patch_event_backlog() -> None:
    """Make Flower apply its backlog of events in short slices. No event is dropped or reordered."""
    waiting: deque[tuple[Any, dict[str, Any]]] = deque()
    scheduled = threading.Lock()

    def schedule(loop: Any) -> None:
        if waiting and scheduled.acquire(blocking=False):
            loop.add_callback(apply_slice, loop)

    def apply_slice(loop: Any) -> None:
        ends = time.monotonic() + _SLICE
        try:
            while waiting and time.monotonic() < ends:
                state, event = waiting.popleft()
                state.event(event)
        finally:
            scheduled.release()
            schedule(loop)

    def on_event(self: Any, event: dict[str, Any]) -> None:
        waiting.append((self.state, event))
        schedule(self.io_loop)

    Events.on_event = on_event
