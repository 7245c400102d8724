"""The app of the benchmarks `soak` and `replicas`: ordinary Celery code, which does not mention clusterkit.

Each task has a number. Its last attempt appends that number to the file `$SOAK_RUNS`, if the variable is set.
"""

from __future__ import annotations

import functools
import os
import struct
import time
from pathlib import Path
from typing import Any

from celery import Celery

#: A run in `$SOAK_RUNS`.
RECORD = struct.Struct("I")

app = Celery("soak", set_as_current=False)
app.conf.beat_schedule = {"tick": {"task": "tick", "schedule": 60.0}}


def result_of(number: int) -> str:
    """Return the result of a task. It is as long as a SHA-256 digest."""
    return f"{number:064d}"


@functools.cache
def _runs() -> int:
    return os.open(os.environ.get("SOAK_RUNS", os.devnull), os.O_WRONLY | os.O_APPEND)


def _finish(number: int) -> str:
    os.write(_runs(), RECORD.pack(number))
    return result_of(number)


@app.task(name="plain", shared=False)
def plain(number: int) -> str:
    return _finish(number)


@app.task(name="follow", shared=False)
def follow(previous: str) -> str:
    """Continue a chain, with the number after that of the previous step."""
    return _finish(int(previous) + 1)


@app.task(name="retry_once", bind=True, shared=False)
def retry_once(self: Any, number: int) -> str:
    if not self.request.retries:
        raise self.retry(countdown=1)
    return _finish(number)


@app.task(name="fail", shared=False)
def fail(number: int) -> None:
    raise ValueError(_finish(number))


@app.task(name="hold", shared=False)
def hold(path: str) -> None:
    """Create the file ``path``, and run until it is deleted."""
    Path(path).touch()
    while Path(path).exists():
        time.sleep(0.1)


@app.task(name="tick", shared=False)
def tick() -> None:
    """Give the scheduler some work."""
