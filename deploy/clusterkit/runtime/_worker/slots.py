"""Tasks that wait for a free greenlet, while the loop of a gevent or eventlet worker goes on.

A node has more tasks than greenlets when it takes them from several queues, or more in advance. In Celery 5.7
its loop then waits until a task has ended, and meanwhile neither reads what the broker says nor sees that it
is to stop. With long tasks the broker seems silent, so the node connects anew, and all of them begin again.
"""

from __future__ import annotations

import contextlib
import time
from collections import deque
from typing import TYPE_CHECKING, Any, Final

from celery import signals

if TYPE_CHECKING:
    from collections.abc import Callable

#: Seconds between two looks of a stopping worker whether its tasks have ended.
LOOK: Final = 0.05


class Slots:
    """Gives requests to a ``pool`` of greenlets with ``give``, in their order, as its slots become free.

    ``lost`` are the errors of a connection, of which who reads it is told as well.
    """

    def __init__(self, pool: Any, give: Callable[[Any], None], lost: tuple[type[Exception], ...]) -> None:
        self._pool, self._give, self._lost = pool, give, lost
        self._feeds = False
        self.waiting: deque[Any] = deque()
        signals.eventlet_pool_preshutdown.connect(self._wait_for_eventlet, sender=pool)

    def take(self, request: Any) -> None:
        """Have ``request`` run, and return at once."""
        self.waiting.append(request)
        if not self._feeds:
            self._feeds = True
            self._pool.spawn_n(self._feed)

    def withdraw(self) -> list[Any]:
        """Return the requests that wait; none of them will run."""
        waiting = list(self.waiting)
        self.waiting.clear()
        return waiting

    def _wait_for_eventlet(self, **_: Any) -> None:
        """Wait until its tasks have ended, which eventlet does not see while `_feed` waits for a slot."""
        while self._pool._pool.running():  # noqa: SLF001 - eventlet's, below Celery's
            time.sleep(LOOK)

    def _feed(self) -> None:
        greenlets = self._pool._pool  # noqa: SLF001 - eventlet's or gevent's, below Celery's
        free = greenlets.sem if hasattr(greenlets, "sem") else greenlets._semaphore  # noqa: SLF001
        try:
            while self.waiting:
                # Only this greenlet takes slots, so one that is free stays so. Until then the request waits
                # here, where it can be withdrawn.
                free.acquire()
                free.release()
                if self.waiting:
                    with contextlib.suppress(*self._lost):
                        self._give(self.waiting.popleft())
        finally:
            self._feeds = False
