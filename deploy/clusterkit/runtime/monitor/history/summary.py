"""Summarises a period of the history for the Overview page. Times are Unix seconds."""

from __future__ import annotations

from dataclasses import dataclass, replace
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final

from clusterkit.runtime.contract.task_listing import Gap
from clusterkit.runtime.monitor.history.queries import Filter, Totals
from clusterkit.runtime.monitor.history.schema import HOUR, MINUTE, MINUTES_KEPT

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from clusterkit.runtime.monitor.history.queries import History

_WEEK: Final = 7 * 24 * HOUR
#: The seconds of each period, and of one point in its charts.
PERIODS: Final = {"hour": (HOUR, MINUTE), "day": (24 * HOUR, 15 * MINUTE), "week": (_WEEK, HOUR)}
_OUTCOMES: Final = ("succeeded", "failed", "retried")
#: The number of task names in each ranking.
_RANKED: Final = 5
#: In a burst, at least `_MIN_EXCESS` more runs of a task fail than this share of them.
_TOLERATED: Final = 0.1
_MIN_EXCESS: Final = 4
#: Seconds without such failures that end a burst.
_CALM: Final = 15 * MINUTE


def read(history: History, period: str, now: float, name: str = "", queue: str = "") -> dict[str, Any]:
    """Return the ``period`` up to ``now`` as JSON values, optionally for one task ``name`` or ``queue``.

    ``charts`` has a list for each outcome, each field of `Percentiles` and the `backlog`, with None where
    nothing is known. ``events`` has the releases, gaps and bursts of failures, newest first.

    Raises:
        HistoryError: the history cannot be read.
    """
    seconds, step = PERIODS[period]
    since = int(now - seconds) // step * step
    gaps = history.gaps(since)
    unknown = [Gap(0, history.coverage().since, "recording had not begun"), *gaps]
    points = history.series(since, now, step, name, queue)
    releases = history.releases(since)
    lines = [
        (mark.time, f"rollback to {mark.name}" if mark.kind == "rollback" else mark.name)
        for mark in releases
        if mark.kind != "seen"
    ]
    charts: dict[str, Any] = {"step": step, "time": [*points], "gaps": unknown, "releases": lines}
    percentiles = history.percentiles(since, now, step, name, queue)
    charts["backlog"] = [*map(history.backlog(since, step, queue).get, points)]
    for start, totals in points.items():
        is_unknown = totals == Totals() and any(
            gap.since < start + step and start < gap.until for gap in unknown
        )
        outcomes = {field: getattr(totals, field) for field in _OUTCOMES}
        for field, value in (outcomes | percentiles[start]._asdict()).items():
            charts.setdefault(field, []).append(None if is_unknown else value)
    tasks = [
        {"name": task, **totals._asdict()}
        for task, totals in history.by_name(since, now, name, queue).items()
    ]
    failing = _ranked(tasks, "failed")
    events = [
        *({"kind": mark.kind, "time": mark.time, "release": mark.name} for mark in releases),
        *({"kind": "gap", "time": gap.since, **gap._asdict()} for gap in gaps),
    ]
    for task in failing:
        events += _bursts_of(history, task["name"], queue, since, now)
    return {
        "since": since,
        "charts": charts,
        "totals": {field: sum(task[field] for task in tasks) for field in _OUTCOMES},
        "failing": failing,
        "busiest": _ranked(tasks, "run_sum"),
        "events": sorted(events, key=itemgetter("time"), reverse=True),
    }


def _ranked(tasks: list[dict[str, Any]], field: str) -> list[dict[str, Any]]:
    named = (task for task in tasks if task["name"] and task[field])
    return sorted(named, key=itemgetter(field), reverse=True)[:_RANKED]


@dataclass
class _Burst:
    first_point: tuple[int, int]
    last_point: tuple[int, int]
    failed: int = 0
    excess: float = 0


def _find_bursts(points: Mapping[tuple[int, int], Totals]) -> list[_Burst]:
    """Return the bursts in ``points``, whose keys are a start and an end.

    This is a cumulative sum test (CUSUM) of the failures beyond `_TOLERATED`. A burst ends at the sum's peak.
    """
    bursts: list[_Burst] = []
    excess = 0.0
    failed = 0
    for (start, end), totals in points.items():
        if excess <= 0 or start - bursts[-1].last_point[1] >= _CALM:
            excess = failed = 0
            if not totals.failed:
                continue
            bursts.append(_Burst((start, end), (start, end)))
        failed += totals.failed
        excess += totals.failed - _TOLERATED * (totals.failed + totals.succeeded)
        if excess > bursts[-1].excess:
            bursts[-1] = _Burst(bursts[-1].first_point, (start, end), failed, excess)
    return [burst for burst in bursts if burst.excess >= _MIN_EXCESS]


def _bursts_of(history: History, name: str, queue: str, since: int, now: float) -> Iterator[dict[str, Any]]:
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
        # The latest release may be a withdrawn canary, so prefer the one that ran the task.
        earlier = [mark for mark in releases if mark.time <= began and ran_on in {"", mark.name}]
        yield {
            "kind": "burst",
            "time": began,
            "is_current": until > now - MINUTE,
            "last": history.last_failure(*burst.last_point, name, queue),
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
