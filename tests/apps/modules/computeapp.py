"""Functions for `ClusterExecutor`, and a task that returns its argument."""

from __future__ import annotations

import functools
import json
import os
import time
import warnings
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


def warns_and_parses(text: str) -> Any:
    warnings.warn("about to parse", RuntimeWarning, stacklevel=1)
    return json.loads(text)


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


# The functions of the generated programs. Each takes any arguments, and its outcome depends on nothing else.

_ROW: dict[str, Any] = {}
_NESTED: list[Any] = [[]]


def change(value: Any) -> int:
    """Change each mutable object in `value`, once for each occurrence. Return the sum of their sizes."""
    if isinstance(value, Tally):
        return change(value.seen)
    if isinstance(value, (list, tuple, dict)):
        size = sum(map(change, value.values() if isinstance(value, dict) else value))
        if isinstance(value, list):
            value.append(len(value))
        elif isinstance(value, dict):
            value[f"key {len(value)}"] = size
        return size + len(value)
    if isinstance(value, (set, bytearray)):
        (value.add if isinstance(value, set) else value.append)(len(value) % 256)
        return len(value)
    if type(value).__name__ == "ndarray":
        value += 1
        return int(value.sum())
    return 0


def returns_arguments(*args: Any, **kwargs: Any) -> Any:
    return args, kwargs


def changes_arguments(*args: Any, **kwargs: Any) -> Any:
    change([args, kwargs])
    return args, kwargs


def changes_and_counts(*args: Any, **kwargs: Any) -> int:
    time.sleep(0)  # on gevent, other chunks run here
    return change([args, kwargs])


def reuses_dict(*args: Any, **kwargs: Any) -> Any:
    _ROW.update(args=args, kwargs=kwargs)
    return _ROW


def reuses_list_in_tuple(*args: Any, **kwargs: Any) -> Any:
    _NESTED[0][:] = [*args, *kwargs]
    return (_NESTED, _NESTED[0])


@functools.cache
def _buffer() -> Any:
    return zeros(3)


def reuses_array(*args: Any, **kwargs: Any) -> Any:
    _buffer()[:] = change([args, kwargs]) + sum(number for number in args if type(number) is int) % 1_000
    return _buffer()


def sometimes_raises(*args: Any, **kwargs: Any) -> Any:
    """Raise an error with a reused object, return that object, or return a number."""
    number = sum(number for number in args if type(number) is int) % 23
    _ROW.update(args=number, kwargs=change([args, kwargs]))
    if number in {11, 12}:
        error = OutOfRangeError(_ROW)
        error.limit = number
        raise error
    return _ROW if number % 3 else number


def sometimes_returns_a_generator(*args: Any, **_: Any) -> Any:
    return (item for item in args) if any(type(number) is int and number == 37 for number in args) else args


class Tally:
    """A callable object that remembers its calls."""

    def __init__(self, seen: list[Any]) -> None:
        self.seen = seen

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        self.seen.append(change([args, kwargs]))
        return self.seen

    def count(self, *args: Any, **kwargs: Any) -> int:
        return change([self.seen, args, kwargs])


class Listing(functools.partial):
    """A partial with its own `__call__`."""

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        return [super().__call__(*args, **kwargs)]
