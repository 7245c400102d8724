"""Less work for Python's garbage collector in a worker's main process.

It looks for cycles whenever there are 700 objects more than before (2,000 from Python 3.13): a few tasks. And
now and then it goes through all that was imported, which stops the node for 90 ms; Celery has it do so for
each new process of the pool. That was 12 % of the processor time of a gevent node (decision 65).
"""

from __future__ import annotations

import gc
import os
from typing import Final

from celery import signals

#: Objects more than before from which it looks: above what comes and goes with a hundred tasks.
THRESHOLD: Final = 10_000
#: Python's own, up to 3.12 and from 3.13.
_USUAL: Final = (700, 2_000)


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
