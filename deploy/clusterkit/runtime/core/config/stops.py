"""Tells all processes of a worker, or a scheduler, that the service is stopping."""

from __future__ import annotations

import mmap
from typing import Any

_flag: Any = bytearray(1)


def prepare() -> None:
    """Clear the flag, and move it to shared memory. Call this before the pool forks."""
    global _flag  # noqa: PLW0603 - the state of the process
    _flag = mmap.mmap(-1, 1)


def announce(**_: Any) -> None:
    """Record that the service is stopping. Safe in a signal handler."""
    _flag[0] = 1


def is_stopping() -> bool:
    """Return whether this process belongs to a worker or a scheduler that was told to stop."""
    return bool(_flag[0])
