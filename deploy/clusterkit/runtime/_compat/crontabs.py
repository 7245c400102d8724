"""Crontabs that keep their times when the clocks change.

Celery 5.7 looks for the next run on the clock's face. In the hour that an autumn night has twice it takes the
second for the first: runs are left out (celery #10107).
"""

from __future__ import annotations

import functools
import itertools
from bisect import bisect
from collections.abc import Hashable
from datetime import UTC, date, datetime, timedelta, tzinfo
from typing import Any, Final

from celery.schedules import crontab
from celery.utils.time import timezone

_HOURS_OF_A_DAY: Final = 24
_DAY: Final = timedelta(days=1)
#: Redbeat has an entry that never ran begin in the year 1, for which not every time zone has a UTC time.
BEGIN: Final = datetime(1970, 1, 2, tzinfo=UTC)


def patch_crontab_dst() -> None:
    """Have Celery's crontabs, and subclasses of them, find their next run by `next_time`, in this process."""
    crontab.remaining_delta = _remaining_delta


def next_time(pattern: crontab, last: datetime, zone: tzinfo) -> datetime:
    """Return the first time after ``last`` at which ``pattern`` is due by the clock of ``zone``; both in UTC.

    A time that the clock shows twice is due once, the first time. But what runs every hour, or several times
    an hour, runs in both hours. A time that the clock leaves out is due as much later as the clock was put
    forward.
    """
    times = _times if isinstance(zone, Hashable) else _times.__wrapped__  # those of dateutil have no hash
    hours, minutes = frozenset(pattern.hour), frozenset(pattern.minute)

    def of(day: date) -> list[datetime]:
        if (
            day.month not in pattern.month_of_year
            or day.day not in pattern.day_of_month
            or day.isoweekday() % 7 not in pattern.day_of_week
        ):
            return []
        found = times(day, hours, minutes, zone)
        return found[(first := bisect(found, last)) : first + 1]

    # A time that was left out before midnight is due after it. So each day is seen with the next.
    begin = last.astimezone(zone).date() - _DAY
    pairs = itertools.pairwise(of(begin + days * _DAY) for days in itertools.count())
    return next(min(pair[0] + pair[1]) for pair in pairs if pair[0] or pair[1])


@functools.lru_cache(maxsize=256)
def _times(day: date, hours: frozenset[int], minutes: frozenset[int], zone: tzinfo) -> list[datetime]:
    """Return when the clock of ``zone`` shows these times of ``day``, in UTC and in order."""
    every_hour = len(hours) == _HOURS_OF_A_DAY
    folds = (0, 1) if every_hour or len(minutes) > 1 else (0,)
    found = set()
    for hour, minute, fold in itertools.product(hours, minutes, folds):
        local = datetime(day.year, day.month, day.day, hour, minute, tzinfo=zone, fold=fold)
        time = local.astimezone(UTC)
        left_out = time.astimezone(zone).replace(tzinfo=None) != local.replace(tzinfo=None)
        # What runs every hour misses nothing when the clock leaves an hour out.
        if not left_out or not (fold or every_hour):
            found.add(time)
    return sorted(found)


def _remaining_delta(
    self: crontab, last_run_at: datetime, tz: str | tzinfo | None = None, **_: Any
) -> tuple[datetime, timedelta, datetime]:
    """Return the last run, the time from it to the next, and now, as Celery's method of this name does."""
    last = max(self.maybe_make_aware(last_run_at).astimezone(UTC), BEGIN)
    following = next_time(self, last, timezone.get_timezone(tz or self.tz))
    return last, following - last, self.maybe_make_aware(self.now())
