"""What the tasks do, whoever runs them."""

from __future__ import annotations

from typing import Any, Final

from benchwork import marks

#: Seconds that the task ``nap`` waits.
NAP: Final = 0.01


def noop(number: int) -> None:
    """Record the run, and do nothing else."""
    marks.here().ran(number)


def spin(loops: int) -> int:
    """Keep a core busy: the same ``loops`` are the same work everywhere."""
    value = 1
    for step in range(loops):
        value = (value * 1_103_515_245 + step) & 0x7FFF_FFFF
    return value


def following(number: int) -> int:
    """Return the next number: the least that a function that is mapped can do."""
    return number + 1


def looked_up(loops: int, table: Any, number: int) -> Any:
    """Return an item of ``table``, after some work."""
    spin(loops)
    return table[number * 50_000 % len(table)]


def spun(loops: int, number: int) -> int:
    """Return the next number, after some work."""
    spin(loops)
    return number + 1
