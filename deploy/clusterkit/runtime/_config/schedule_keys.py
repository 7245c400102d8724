"""Where the result store has the schedule, and who sends its tasks: redbeat's keys."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Final

#: What they all begin with. The name of an entry follows; redbeat's own have another colon.
PREFIX: Final = "clusterkit:redbeat:"
#: When each entry is next due.
DUE: Final = f"{PREFIX}:schedule"
#: The names of the entries that the app itself has; programs added the others.
STATICS: Final = f"{PREFIX}:statics"
#: The lock of the scheduler that sends tasks. It ends 30 s after the last sign of life.
LOCK: Final = f"{PREFIX}:lock"
#: How far in the future a last run may be: a deployment accepts clocks that are 30 s off in either direction.
CLOCK_TOLERANCE: Final = timedelta(seconds=60)


class ClockCheck:
    """Decides when a scheduler looks for last runs in the future, left by a clock that was ahead.

    It looks at its first tick, when its clock was set back, and once a minute: a standby writes times, too.
    """

    def __init__(self) -> None:
        self.last = datetime.min.replace(tzinfo=UTC)

    def is_due(self, now: datetime) -> bool:
        """Return whether to look at ``now``, a time in UTC."""
        if self.last <= now < self.last + timedelta(minutes=1):
            return False
        self.last = now
        return True
