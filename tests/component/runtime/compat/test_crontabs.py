"""Crontab run times over a year of DST changes, compared with a clock sampled every 15 minutes."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from celery import Celery
from celery.schedules import crontab
from dateutil import tz  # type: ignore[import-untyped]

from clusterkit.runtime.compat.scheduler.crontabs import next_time, patch_crontab_dst

QUARTER = timedelta(minutes=15)
START, END = datetime(2026, 1, 1, tzinfo=UTC), datetime(2027, 1, 1, tzinfo=UTC)
ZONES = [
    "Europe/Berlin",
    "Europe/Dublin",  # negative DST in winter
    "America/New_York",
    "America/St_Johns",
    "America/Havana",  # changes at midnight
    "America/Santiago",  # the last hour of the day repeats in autumn
    "America/Nuuk",  # the last hour of the day is skipped in spring
    "Atlantic/Azores",
    "Africa/Casablanca",  # changes for Ramadan
    "Antarctica/Troll",  # by two hours
    "Asia/Kathmandu",  # never
    "Australia/Lord_Howe",  # by half an hour
    "Pacific/Chatham",
]


@functools.lru_cache(maxsize=1)
def clock(zone: str) -> list[tuple[datetime, datetime, str]]:
    """Return (UTC time, local time, "again" if the local time repeats) for each quarter hour of the year.

    Skipped local times are included, shifted by as much as the clock moved forward.
    """
    times, seen = [], set()
    last = START.astimezone(ZoneInfo(zone)).replace(tzinfo=None)
    for number in range(1, (END - START) // QUARTER + 1):
        time = START + number * QUARTER
        face = time.astimezone(ZoneInfo(zone)).replace(tzinfo=None)
        times += [
            (time + (missing - 1) * QUARTER, last + missing * QUARTER, "left out")
            for missing in range(1, (face - last) // QUARTER)
        ]
        times.append((time, face, "again" if face in seen else ""))
        seen.add(face)
        last = face
    return times


def planned(pattern: crontab, zone: str) -> Iterator[datetime]:
    time = next_time(pattern, START, ZoneInfo(zone))
    while time <= END:
        yield time
        # The scheduler is always a little late.
        time = next_time(pattern, time + timedelta(milliseconds=20), ZoneInfo(zone))


EVERY_HOUR = {"", "again"}
SEVERAL_TIMES_AN_HOUR = {"", "again", "left out"}
AT_SOME_HOURS = {"", "left out"}


@pytest.mark.parametrize("zone", ZONES)
def test_crontabs_match_local_time_for_a_whole_year(zone: str) -> None:
    def check(pattern: crontab, counts: set[str], due: Callable[[datetime], bool]) -> None:
        times = list(planned(pattern, zone))
        assert len(set(times)) == len(times)
        assert set(times) == {time for time, face, seen in clock(zone) if seen in counts and due(face)}, (
            pattern
        )

    check(crontab("45"), EVERY_HOUR, lambda face: face.minute == 45)
    check(crontab("*/15", "0-3"), SEVERAL_TIMES_AN_HOUR, lambda face: face.hour < 4)
    check(crontab("0", "*/2"), AT_SOME_HOURS, lambda face: face.minute == 0 and face.hour % 2 == 0)
    check(crontab("30", "2"), AT_SOME_HOURS, lambda face: (face.hour, face.minute) == (2, 30))
    check(crontab("15", "23"), AT_SOME_HOURS, lambda face: (face.hour, face.minute) == (23, 15))
    check(
        crontab("0", "0", day_of_week="sun", day_of_month="1-14", month_of_year="3,9,11"),
        AT_SOME_HOURS,
        lambda face: (
            (face.hour, face.minute, face.isoweekday()) == (0, 0, 7)
            and face.month in {3, 9, 11}
            and face.day <= 14
        ),
    )


def test_hourly_crontab_runs_in_the_repeated_hour() -> None:
    patch_crontab_dst()
    app = Celery("unit", set_as_current=False)
    app.conf.timezone = "America/Los_Angeles"
    # What celery #10107 reports.
    pattern = crontab("0", "*", nowfun=lambda: datetime(2026, 11, 1, 9, 0, tzinfo=UTC), app=app)
    assert pattern.is_due(datetime(2026, 11, 1, 8, 0, tzinfo=UTC)) == (True, 3600)
    assert pattern.is_due(datetime(1, 1, 2, tzinfo=app.timezone)).is_due, "redbeat's value for never"


def test_crontab_supports_february_29_and_dateutil_zones() -> None:
    leap: Any = crontab("0", "0", day_of_month="29", month_of_year="2")
    assert next_time(leap, datetime(2096, 3, 1, tzinfo=UTC), UTC) == datetime(2104, 2, 29, tzinfo=UTC)
    zone = tz.gettz("Europe/Berlin")
    assert next_time(crontab("30", "2"), datetime(2026, 10, 25, 1, tzinfo=UTC), zone) == datetime(
        2026, 10, 26, 1, 30, tzinfo=UTC
    )
