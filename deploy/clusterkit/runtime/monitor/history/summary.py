"""Summarises a period of the history for the Overview page. Times are Unix seconds."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Final, Literal, TypedDict

from clusterkit.runtime.contract.task_listing import Gap
from clusterkit.runtime.monitor.history.queries import Filter, History, ReleaseMark, Totals
from clusterkit.runtime.monitor.history.schema import HOUR, MINUTE, MINUTES_KEPT

_WEEK: Final = 7 * 24 * HOUR
#: The seconds of each period, and of one point in its charts.
PERIODS: Final = {"hour": (HOUR, MINUTE), "day": (24 * HOUR, 15 * MINUTE), "week": (_WEEK, HOUR)}
#: The number of task names in each ranking.
_RANKED: Final = 5
#: In a burst, at least `_MIN_EXCESS` more runs of a task fail than this share of them.
_TOLERATED: Final = 0.1
_MIN_EXCESS: Final = 4
#: Seconds without such failures that end a burst.
_CALM: Final = 15 * MINUTE
#: A burst goes on after its latest failure for these seconds, or for this many of its mean intervals.
_CURRENT, _INTERVALS = 30, 2


class Charts(TypedDict):
    """A value for each point in `time`, or None where nothing is known. Durations are seconds."""

    step: int
    time: list[int]
    gaps: list[Gap]
    releases: list[tuple[float, str]]
    backlog: list[int | None]
    succeeded: list[int | None]
    failed: list[int | None]
    retried: list[int | None]
    wait_median: list[float | None]
    wait_p95: list[float | None]
    run_median: list[float | None]
    run_p95: list[float | None]


class Release(TypedDict):
    """A `ReleaseMark`."""

    kind: Literal["release", "rollback", "seen"]
    time: float
    release: str


class Outage(TypedDict):
    """A `Gap`."""

    kind: Literal["gap"]
    time: float
    until: float
    reason: str


class Burst(TypedDict):
    """The failures of one task name, from `time` to `last`. The point of the last failure ends at `until`."""

    kind: Literal["burst"]
    time: float
    last: float
    until: int
    is_current: bool
    name: str
    failed: int
    after: ReleaseMark | None
    around: list[str]
    """The releases that started just after the first failures."""


class Summary(TypedDict):
    """A period as JSON values. The rankings have task names, and `events` has the newest first."""

    since: int
    charts: Charts
    totals: dict[str, int]
    failing: dict[str, Totals]
    busiest: dict[str, Totals]
    events: list[Release | Outage | Burst]


def read(history: History, period: str, now: float, name: str = "", queue: str = "") -> Summary:
    """Return the ``period`` up to ``now``, optionally for one task ``name`` or ``queue``.

    Raises:
        HistoryError: the history cannot be read.
    """
    seconds, step = PERIODS[period]
    since = int(now - seconds) // step * step
    gaps = history.gaps(since)
    unknown = [Gap(0, history.coverage().since, "recording had not begun"), *gaps]
    points = history.series(since, now, step, name, queue)
    known = [
        None
        if totals == Totals() and any(gap.since < start + step and start < gap.until for gap in unknown)
        else totals
        for start, totals in points.items()
    ]
    percentiles = history.percentiles(since, now, step, name, queue).values()
    releases = history.releases(since)
    charts = Charts(
        step=step,
        time=[*points],
        gaps=unknown,
        releases=[
            (mark.time, f"rollback to {mark.name}" if mark.kind == "rollback" else mark.name)
            for mark in releases
            if mark.kind != "seen"
        ],
        backlog=[*map(history.backlog(since, step, queue).get, points)],
        succeeded=[totals and totals.succeeded for totals in known],
        failed=[totals and totals.failed for totals in known],
        retried=[totals and totals.retried for totals in known],
        wait_median=[point.wait_median for point in percentiles],
        wait_p95=[point.wait_p95 for point in percentiles],
        run_median=[point.run_median for point in percentiles],
        run_p95=[point.run_p95 for point in percentiles],
    )
    tasks = history.by_name(since, now, name, queue)
    failing = _ranked(tasks, lambda totals: totals.failed)
    events: list[Release | Outage | Burst] = [
        *(Release(kind=mark.kind, time=mark.time, release=mark.name) for mark in releases),
        *(Outage(kind="gap", time=gap.since, until=gap.until, reason=gap.reason) for gap in gaps),
    ]
    for task in failing:
        events += _bursts_of(history, task, queue, since, now)
    return {
        "since": since,
        "charts": charts,
        "totals": {
            "succeeded": sum(totals.succeeded for totals in tasks.values()),
            "failed": sum(totals.failed for totals in tasks.values()),
            "retried": sum(totals.retried for totals in tasks.values()),
        },
        "failing": failing,
        "busiest": _ranked(tasks, lambda totals: totals.run_sum),
        "events": sorted(events, key=lambda event: event["time"], reverse=True),
    }


def current_bursts(history: History, now: float) -> list[Burst]:
    """Return the bursts that are going on, in any queue. Raise `HistoryError` as `read` does."""
    since = int(now - _CALM)
    failing = {
        name: None
        for start in (now - _CURRENT, since)
        for name in _ranked(history.by_name(start, now), lambda totals: totals.failed)
    }
    bursts = (burst for name in failing for burst in _bursts_of(history, name, "", since, now))
    return [burst for burst in bursts if burst["is_current"]]


def _ranked(tasks: Mapping[str, Totals], measure: Callable[[Totals], float]) -> dict[str, Totals]:
    named = [(name, totals) for name, totals in tasks.items() if name and measure(totals)]
    return dict(sorted(named, key=lambda task: measure(task[1]), reverse=True)[:_RANKED])


@dataclass
class _Candidate:
    first_point: tuple[int, int]
    last_point: tuple[int, int]
    failed: int = 0
    excess: float = 0


def _find_bursts(points: Mapping[tuple[int, int], Totals]) -> list[_Candidate]:
    """Return the bursts in ``points``, whose keys are a start and an end.

    This is a cumulative sum test (CUSUM) of the failures beyond `_TOLERATED`. A burst ends at the sum's peak.
    """
    bursts: list[_Candidate] = []
    excess = 0.0
    failed = 0
    for (start, end), totals in points.items():
        if excess <= 0 or start - bursts[-1].last_point[1] >= _CALM:
            excess = failed = 0
            if not totals.failed:
                continue
            bursts.append(_Candidate((start, end), (start, end)))
        failed += totals.failed
        excess += totals.failed - _TOLERATED * (totals.failed + totals.succeeded)
        if excess > bursts[-1].excess:
            bursts[-1] = _Candidate(bursts[-1].first_point, (start, end), failed, excess)
    return [burst for burst in bursts if burst.excess >= _MIN_EXCESS]


def _bursts_of(history: History, name: str, queue: str, since: int, now: float) -> Iterator[Burst]:
    """Yield a task's bursts that end after ``since``. Every period reads the week, so that they agree."""
    minutes_since = int(now - MINUTES_KEPT) // HOUR * HOUR + HOUR
    points = {
        (start, start + step): totals
        for first, last, step in ((now - _WEEK, minutes_since, HOUR), (minutes_since, now, MINUTE))
        for start, totals in history.series(first, last, step, name, queue).items()
    }
    releases = history.releases()
    for burst in _find_bursts(points):
        until = burst.last_point[1]
        if until <= since:
            continue
        start, end = burst.first_point
        failures = Filter(name=name, queue=queue, state="FAILURE", since=start, until=end)
        began, ran_on = history.first_failure(start, end, name, queue)
        last = history.last_failure(*burst.last_point, name, queue)
        # The latest release may be a withdrawn canary, so prefer the one that ran the task.
        earlier = [mark for mark in releases if mark.time <= began and ran_on in {"", mark.name}]
        yield {
            "kind": "burst",
            "time": began,
            "is_current": now - last
            < min(max(_INTERVALS * (last - began) / (burst.failed - 1), _CURRENT), _CALM),
            "last": last,
            "until": until,
            "name": name,
            "failed": burst.failed,
            "after": earlier[-1] if earlier else None,
            # The first few failures may be unrelated, so a release right after them is a suspect too.
            "around": [
                mark.name
                for mark in releases
                if mark.kind != "seen"
                and began < mark.time < end
                and history.count(replace(failures, until=mark.time)) <= _MIN_EXCESS
            ],
        }
