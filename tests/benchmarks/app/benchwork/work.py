"""What the tasks do, whoever runs them."""

from __future__ import annotations

import time
from typing import Final

from benchwork import marks

#: Seconds that the tasks ``nap`` and ``slow`` wait.
NAP, SLOW = 0.01, 1.0
#: Seconds of the long tasks of ``mixed``, by their numbers.
LONG: Final = {170: 1.0, 420: 3.0}


def noop(number: int) -> None:
    """Record the run, and do nothing else."""
    marks.here().ran(number)


def mixed(number: int) -> None:
    """Record the start time, then wait 1 ms, or seconds if in `LONG`."""
    marks.here().started(number)
    time.sleep(LONG.get(number, 0.001))
    marks.here().ran(number)


def spin(loops: int) -> int:
    """Keep a core busy: the same ``loops`` are the same work everywhere."""
    value = 1
    for step in range(loops):
        value = (value * 1_103_515_245 + step) & 0x7FFF_FFFF
    return value


def compute(number: int, loops: int) -> None:
    """Keep a core busy, then record the run."""
    spin(loops)
    marks.here().ran(number)


def following(number: int) -> int:
    """Return the next number: the least that a function that is mapped can do."""
    return number + 1


def spun(loops: int, number: int) -> int:
    """Return the next number, after some work."""
    spin(loops)
    return number + 1
