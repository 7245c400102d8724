"""The Redis key names of the RedBeat scheduler."""

from __future__ import annotations

from datetime import UTC, datetime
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
