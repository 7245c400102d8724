"""Functions for `ClusterExecutor`, and a task that returns its argument."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Any

from celery import Celery
from celery.exceptions import SoftTimeLimitExceeded

app = Celery("computeapp", set_as_current=False)
app.conf.clusterkit_callables = [__name__]


class OutOfRangeError(Exception):
    """Has more than its `args`."""

    limit = 0


@app.task(name="returned", shared=False)
def returned(value: Any) -> Any:
    return value


def echo(value: Any) -> Any:
    return value


def pair(first: Any, second: Any) -> tuple[Any, Any]:
    return first, second


def dies_once(value: Any, marker: str) -> Any:
    if not Path(marker).exists():
        Path(marker).touch()
        os._exit(1)
    return value


def times_out(_: Any) -> None:
    raise SoftTimeLimitExceeded


def zeros(count: int) -> Any:
    import numpy as np  # noqa: PLC0415 - the other functions start without it

    return np.zeros(count)


def held(number: int) -> int:
    """Record the run. Unless `number` is 0, wait until the file `released` is beside the record."""
    runs = Path(os.environ["RUNS"])
    with runs.open("a") as record:
        record.write(f"{number}\n")
    time.sleep(0.1)  # slow calls get a message each
    deadline = time.monotonic() + 600
    while number and not runs.with_name("released").exists() and time.monotonic() < deadline:
        time.sleep(0.02)
    return number
