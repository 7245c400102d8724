"""Crontabs through a year of clocks that change, beside a clock that is read every quarter of an hour."""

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

from clusterkit.runtime._compat.crontabs import next_time, patch_crontab_dst

QUARTER = timedelta(minutes=15)
BEGIN, END = datetime(2026, 1, 1, tzinfo=UTC), datetime(2027, 1, 1, tzinfo=UTC)
ZONES = [
    "Europe/Berlin",
    "Europe/Dublin",  # its winter time is the one that is "saved"
    "America/New_York",
    "America/St_Johns",
    "America/Havana",  # changes at midnight
    "America/Santiago",  # in autumn the last hour of the day comes twice
    "America/Nuuk",  # in spring it is left out
    "Atlantic/Azores",
    "Africa/Casablanca",  # changes for Ramadan
    "Antarctica/Troll",  # by two hours
    "Asia/Kathmandu",  # never
    "Australia/Lord_Howe",  # by half an hour
    "Pacific/Chatham",
]


@functools.cache
def clock(zone: str) -> list[tuple[datetime, datetime, str]]:
    """What a clock shows at each quarter of an hour of the year, as somebody notes it who watches.

    The time in UTC, the clock's face, and "again" when it was seen before. What the clock leaves out is in
    the list as well, as much later as it was put forward.
    """
    noted, seen = [], set()
    last = BEGIN.astimezone(ZoneInfo(zone)).replace(tzinfo=None)
    for number in range(1, (END - BEGIN) // QUARTER + 1):
        time = BEGIN + number * QUARTER
        face = time.astimezone(ZoneInfo(zone)).replace(tzinfo=None)
        noted += [
            (time + (missing - 1) * QUARTER, last + missing * QUARTER, "left out")
            for missing in range(1, (face - last) // QUARTER)
        ]
        noted.append((time, face, "again" if face in seen else ""))
        seen.add(face)
        last = face
    return noted


def planned(pattern: crontab, zone: str) -> Iterator[datetime]:
    time = next_time(pattern, BEGIN, ZoneInfo(zone))
    while time <= END:
        yield time
        # The scheduler is always a little late.
        time = next_time(pattern, time + timedelta(milliseconds=20), ZoneInfo(zone))


EVERY_HOUR = {"", "again"}
SEVERAL_TIMES_AN_HOUR = {"", "again", "left out"}
AT_SOME_HOURS = {"", "left out"}


@pytest.mark.parametrize("zone", ZONES)
def test_for_a_year_crontabs_run_when_the_clock_shows_their_times(zone: str) -> None:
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


def test_an_hourly_crontab_of_celery_runs_in_the_second_hour_too() -> None:
    patch_crontab_dst()
    app = Celery("unit", set_as_current=False)
    app.conf.timezone = "America/Los_Angeles"
    # What celery #10107 reports.
    pattern = crontab("0", "*", nowfun=lambda: datetime(2026, 11, 1, 9, 0, tzinfo=UTC), app=app)
    assert pattern.is_due(datetime(2026, 11, 1, 8, 0, tzinfo=UTC)) == (True, 3600)
    assert pattern.is_due(datetime(1, 1, 2, tzinfo=app.timezone)).is_due, "redbeat's way to say never"


def test_a_crontab_finds_the_29th_of_february_and_takes_zones_of_dateutil() -> None:
    leap: Any = crontab("0", "0", day_of_month="29", month_of_year="2")
    assert next_time(leap, datetime(2096, 3, 1, tzinfo=UTC), UTC) == datetime(2104, 2, 29, tzinfo=UTC)
    zone = tz.gettz("Europe/Berlin")
    assert next_time(crontab("30", "2"), datetime(2026, 10, 25, 1, tzinfo=UTC), zone) == datetime(
        2026, 10, 26, 1, 30, tzinfo=UTC
    )
