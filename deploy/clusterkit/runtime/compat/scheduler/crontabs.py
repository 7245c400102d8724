"""Computes crontab run times correctly across daylight saving time changes.

Celery 5.7 skips runs when clocks go back, because one hour of local time occurs twice (celery #10107).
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

from clusterkit.runtime.contract.schedule_keys import EPOCH

_HOURS_OF_A_DAY: Final = 24
_DAY: Final = timedelta(days=1)


def patch_crontab_dst() -> None:
    """Patch Celery's ``crontab`` to compute run times correctly across daylight saving time changes."""
    crontab.remaining_delta = _remaining_delta


def next_time(pattern: crontab, last: datetime, zone: tzinfo) -> datetime:
    """Return the first UTC time after ``last`` at which the crontab ``pattern`` is due in ``zone``.

    When clocks go back, one hour occurs twice. A pattern such as ``30 2 * * *`` is due only the first time. A
    pattern that runs hourly, or more than once within that hour, is due both times. When clocks go forward by
    an hour, a skipped time such as 02:30 is due at 03:30.
    """
    times = _times if isinstance(zone, Hashable) else _times.__wrapped__  # dateutil's are unhashable
    hours, minutes = frozenset(pattern.hour), frozenset(pattern.minute)

    def of(day: date) -> list[datetime]:
        if (
            day.month not in pattern.month_of_year
            or day.day not in pattern.day_of_month
            or day.isoweekday() % 7 not in pattern.day_of_week
        ):
            return []
        moments = times(day, hours, minutes, zone)
        first = bisect(moments, last)
        return moments[first : first + 1]

    # A time skipped before midnight is due after midnight, so consider each day together with the next.
    start = last.astimezone(zone).date() - _DAY
    pairs = itertools.pairwise(of(start + days * _DAY) for days in itertools.count())
    return next(min(pair[0] + pair[1]) for pair in pairs if pair[0] or pair[1])


@functools.lru_cache(maxsize=256)
def _times(day: date, hours: frozenset[int], minutes: frozenset[int], zone: tzinfo) -> list[datetime]:
    every_hour = len(hours) == _HOURS_OF_A_DAY
    folds = (0, 1) if every_hour or len(minutes) > 1 else (0,)
    moments = set()
    for hour, minute, fold in itertools.product(hours, minutes, folds):
        local = datetime(day.year, day.month, day.day, hour, minute, tzinfo=zone, fold=fold)
        time = local.astimezone(UTC)
        skipped = time.astimezone(zone).replace(tzinfo=None) != local.replace(tzinfo=None)
        # An hourly pattern does not make up for a skipped hour.
        if not skipped or not (fold or every_hour):
            moments.add(time)
    return sorted(moments)


def _remaining_delta(
    self: crontab, last_run_at: datetime, tz: str | tzinfo | None = None, **_: Any
) -> tuple[datetime, timedelta, datetime]:
    last = max(self.maybe_make_aware(last_run_at).astimezone(UTC), EPOCH)
    following = next_time(self, last, timezone.get_timezone(tz or self.tz))
    return last, following - last, self.maybe_make_aware(self.now())
