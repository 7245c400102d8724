"""Exponential backoff that never sleeps: the caller checks whether the next attempt is due."""

from __future__ import annotations

import time

_FIRST, _LONGEST = 1.0, 60.0


class Backoff:
    """Tracks a delay that doubles after each failure, from 1 s up to 60 s."""

    def __init__(self) -> None:
        self._seconds: float = _FIRST
        self._until = 0.0

    def is_over(self) -> bool:
        """Return whether the next attempt is due."""
        return time.monotonic() >= self._until

    def start(self) -> float:
        """Start a waiting period after a failure, and return its length in seconds."""
        seconds = self._seconds
        self._until = time.monotonic() + seconds
        self._seconds = min(2 * seconds, _LONGEST)
        return seconds

    def reset(self) -> None:
        """Reset the delay after a success."""
        self._seconds = _FIRST
