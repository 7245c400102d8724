"""The Redis key names of the RedBeat scheduler, and a timer for checking its stored last-run times."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Final

from clusterkit.runtime.contract.store_keys import SCHEDULE

#: Followed by an entry's name, or by another colon for RedBeat's own keys.
PREFIX: Final = SCHEDULE
#: When each entry is next due.
DUE: Final = f"{PREFIX}:schedule"
#: The names of the entries from `beat_schedule`, as opposed to those added at run time.
STATICS: Final = f"{PREFIX}:statics"
#: The names of django-celery-beat's rows that `beat_schedule` has created, as opposed to an administrator.
ROWS: Final = f"{PREFIX}:rows"
#: The active scheduler's lock. It expires 30 s after its last renewal.
LOCK: Final = f"{PREFIX}:lock"
#: For `monitor.timetable`: the scheduler's report, the requests to run an entry, and the answers' prefix.
REPORT, REQUESTS, ANSWER = f"{PREFIX}:report", f"{PREFIX}:requests", f"{PREFIX}:answer:"
#: The class name of the exception that ended a scheduler, until a scheduler has completed a tick.
CRASH: Final = f"{PREFIX}:crash"
#: Lower bound for a last run. RedBeat uses the year 1 for "never", which overflows in some time zones.
EPOCH: Final = datetime(1970, 1, 2, tzinfo=UTC)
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
