"""One greenlet of gevent for each task. Celery 5.7 makes a second one, which forgets the first at its end."""

from __future__ import annotations

import itertools
import time
from typing import TYPE_CHECKING, Any

from celery.concurrency.base import apply_target

from clusterkit.runtime._worker.slots import LOOK

if TYPE_CHECKING:
    from collections.abc import Callable


class Greenlets:
    """Runs what Celery's ``pool`` for gevent is to run; made before that starts."""

    def __init__(self, pool: Any) -> None:
        import gevent  # noqa: PLC0415 - not every worker has it

        self._pool, self._spawn = pool, gevent.spawn
        #: By which a job is ended: the id of its greenlet may be another one's soon.
        self._numbers = itertools.count(1)
        pool.on_apply, pool.on_stop = self.apply, self.wait

    @property
    def _slots(self) -> Any:
        return self._pool._pool._semaphore  # noqa: SLF001 - Celery has more or fewer there after a new size

    def apply(self, *job: Any, callback: Callable[..., Any], accept_callback: Any, **_: Any) -> None:
        """Run a job, a function with its arguments, once a slot is free."""
        self._slots.acquire()
        self._spawn(self._run, next(self._numbers), *job, callback, accept_callback)

    def wait(self) -> None:
        """Wait until all jobs have ended."""
        while self._slots.counter < self._pool.limit:
            time.sleep(LOOK)

    def _run(self, number: int, *job: Any) -> None:
        running = self._pool._pool_map  # noqa: SLF001 - by which Celery ends them
        running[number] = self._pool.getcurrent()
        try:
            apply_target(*job, pid=number)
        finally:
            del running[number]
            self._slots.release()
