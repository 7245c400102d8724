"""When a server that did not answer is asked again, by a main process that must not wait for it each time."""

from __future__ import annotations

import time

#: Seconds in which it is not asked, at first and at most.
_FIRST, _LONGEST = 1.0, 60.0


class Pause:
    """Each is twice as long as the one before, until there is an answer."""

    def __init__(self) -> None:
        self._seconds: float = _FIRST
        self._until = 0.0

    def is_over(self) -> bool:
        """Whether the server may be asked."""
        return time.monotonic() >= self._until

    def begin(self) -> float:
        """Begin the next one, now that the server did not answer; return its seconds."""
        seconds = self._seconds
        self._until = time.monotonic() + seconds
        self._seconds = min(2 * seconds, _LONGEST)
        return seconds

    def forget(self) -> None:
        """Begin anew: the server has answered."""
        self._seconds = _FIRST
