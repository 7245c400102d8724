"""Less work for Python's garbage collector in a worker's main process.

It looks for cycles whenever there are 700 objects more than before (2,000 from Python 3.13): a few tasks. And
now and then it goes through all that was imported, which stops the node for 90 ms; Celery has it do so for
each new process of the pool. That was 12 % of the processor time of a gevent node (decision 65).

The collector counts objects, not bytes. With the threads, gevent, eventlet and solo pools, tasks run in the
main process, and a few large objects in reference cycles would pile up; `Growth` bounds that by memory.
"""

from __future__ import annotations

import ctypes
import gc
import math
import os
import time
from typing import Final

from celery import signals

from clusterkit.runtime._util.memory import resident

#: Objects more than before from which it looks: above what comes and goes with a hundred tasks.
THRESHOLD: Final = 10_000
#: Python's own, up to 3.12 and from 3.13.
_USUAL: Final = (700, 2_000)
#: Growth of the resident memory that triggers a collection: in KiB and as a share, whichever is larger.
_MIN_GROWTH, _GROWTH_SHARE = 64 * 1024, 0.25
#: Seconds between two readings of the resident memory, each of which takes about 20 µs.
_CHECK_INTERVAL: Final = 0.01


class Growth:
    """Runs a full collection when the resident memory has grown since the last one."""

    def __init__(self) -> None:
        self._baseline = math.inf
        self._next_check = 0.0

    def check(self) -> None:
        """Collect if the process has grown; call after each task that ran in this process."""
        now = time.monotonic()
        if now < self._next_check or not gc.isenabled():
            return
        self._next_check = now + _CHECK_INTERVAL
        size = resident(os.getpid())
        self._baseline = min(self._baseline, size)
        if size - self._baseline > max(_MIN_GROWTH, _GROWTH_SHARE * self._baseline):
            gc.collect()
            # glibc keeps freed memory, so the baseline would rise with each collection.
            if trim := getattr(ctypes.CDLL(None), "malloc_trim", None):
                trim(0)
            self._baseline = resident(os.getpid())


growth: Final = Growth()


def _relieve(**_: object) -> None:
    """Have it leave out what there is now, and look less often.

    A threshold that the app has set stays. A pool's processes get Python's own: they have one task at a time.
    """
    gc.collect()
    gc.freeze()
    before = gc.get_threshold()[0]
    if before in _USUAL:
        gc.set_threshold(THRESHOLD)
        os.register_at_fork(after_in_child=lambda: gc.set_threshold(before))


# `celery worker` sends it when the app is imported, before the pool has processes. A worker within an app's
# tests does not.
signals.celeryd_after_setup.connect(_relieve)
