"""Decides when a scheduler checks its stored last-run times against the clock."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Final

#: How far in the future a last run may be: a deployment accepts clocks that are 30 s off in either direction.
CLOCK_TOLERANCE: Final = timedelta(seconds=60)


class ClockCheck:
    """Decides when the scheduler should check for periodic tasks whose last-run time is in the future.

    A scheduler records such times while its clock is fast. A check is due at the first tick, and after the
    clock was set back. A check is also due every minute, because another scheduler's clock may be wrong.
    """

    def __init__(self) -> None:
        self.last = datetime.min.replace(tzinfo=UTC)

    def is_due(self, now: datetime) -> bool:
        """Return True once a minute, or sooner if the clock was set back. ``now`` is in UTC."""
        if self.last <= now < self.last + timedelta(minutes=1):
            return False
        self.last = now
        return True
