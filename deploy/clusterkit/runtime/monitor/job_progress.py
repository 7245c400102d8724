"""How far a named job is, for Flower's pages and `clusterkit task search`. Times are Unix seconds.

The record in the result store has a job's size, and the history has the state of each task. Reading the
results instead would load the store on every view, and would miss tasks that ignore their results.
"""

from __future__ import annotations

import math
import time
from typing import TYPE_CHECKING, Final, NamedTuple, TypedDict

from clusterkit.runtime.contract import job_records
from clusterkit.runtime.contract.attempts import State
from clusterkit.runtime.core.store import named_jobs
from clusterkit.runtime.errors import BadInputError
from clusterkit.runtime.monitor.durations import duration
from clusterkit.runtime.monitor.history.queries import MAX_LAG, Filter
from clusterkit.runtime.monitor.history.tasks import VIEWS
from clusterkit.runtime.util.suggest import did_you_mean

if TYPE_CHECKING:
    from collections.abc import Iterator

    from redis import Redis

    from clusterkit.runtime.contract.job_records import Job
    from clusterkit.runtime.monitor.history.queries import History


class Part(NamedTuple):
    """The tasks of a job that are in one of `VIEWS`."""

    view: str
    colour: str = ""
    """Of its segment in the bar. Only finished tasks have one."""


#: "waiting" includes the delayed tasks, and the counts also have `UNSENT`, `NEW` and `UNRECORDED`.
PARTS: Final = {
    "succeeded": Part("SUCCESS", "green"),
    "ignored": Part("IGNORED", "blue"),
    "revoked": Part("REVOKED", "dim"),
    "dropped": Part("DROPPED", "yellow"),
    "failed": Part("FAILURE", "red"),
    "running": Part("STARTED"),
    "retrying": Part("RETRY"),
    "received": Part("RECEIVED"),
    "waiting": Part("WAITING"),
    "unknown": Part("UNKNOWN"),
}
UNSENT, NEW, UNRECORDED = "not sent", "just sent", "not in the history"
#: Seconds in which the event of a confirmed task reaches the broker, with room for a busy producer.
_ANNOUNCEMENT: Final = 5
#: The ends of a run. A revoke says nothing about the job's rate.
_RAN: Final = (State.SUCCESS, State.FAILURE, State.IGNORED)
#: The rate is that of the shortest of these periods, in seconds, in which enough tasks have ended.
_PERIODS, _ENOUGH = (60, 600, 6_000, 60_000), 20
#: The job has stalled if no task has ended for the shortest period, and for this many mean intervals.
_STALLED: Final = 10
#: Percent of the bar that keeps a single failure visible.
_THINNEST: Final = 0.5


class Progress(TypedDict):
    """A job, and its tasks by state."""

    name: str
    task: str
    total: int
    finished: int
    counts: dict[str, int]
    """By the keys of `PARTS`, `UNSENT`, `NEW` and `UNRECORDED`."""
    label: str
    colour: str
    is_open: bool
    """Whether a task may still start."""
    started: float
    ends: float | None
    """An estimate, while tasks end at some rate."""
    ended: float | None


def find(store: Redis, name: str) -> Job:
    """Return the job called ``name``. Raise `BadInputError` if there is none, or `RedisError`."""
    if job := named_jobs.read(store, name):
        return job
    names = [job.name for job in named_jobs.latest(store, 10)]
    advice = did_you_mean(name, names, otherwise="the latest jobs are") if names else ""
    raise BadInputError(
        f"there is no job {name!r}", next_step=advice or "start one with submit_many(job=...)"
    )


def read(store: Redis, history: History, job: Job) -> Progress:
    """Return the progress of ``job``. Raise `HistoryError` or `RedisError`."""
    spans = history.spans(Filter(prefix=job.prefix))
    counts = {
        name: sum(spans[state].tasks for state in VIEWS[part.view] & spans.keys())
        for name, part in PARTS.items()
    }
    if counts["failed"]:  # the two views share their state
        counts["failed"] = history.count(Filter(prefix=job.prefix, state="FAILURE"), counts["failed"])
        counts["dropped"] -= counts["failed"]
    missing = max(job.total - sum(counts.values()), 0)
    unsent, is_revoked = _unsent(store, job) if missing else (0, False)
    unsent = min(unsent, missing)  # the sender records its confirms only now and then
    unlisted = missing - unsent
    new = unlisted if unlisted and _is_just_sent(store, history, job) else 0
    counts |= {UNSENT: 0 if is_revoked else unsent, NEW: new, UNRECORDED: unlisted - new}
    counts["revoked"] += unsent if is_revoked else 0
    finished = min(sum(counts[name] for name, part in PARTS.items() if part.colour), job.total)
    is_stopped = is_revoked or (counts["revoked"] >= min(job.total, 2) > 0 and _is_last_revoked(history, job))
    label, colour = _label(counts, finished, is_stopped=is_stopped)
    return {
        "name": job.name,
        "task": job.task,
        "total": job.total,
        "finished": finished,
        "counts": counts,
        "label": label,
        "colour": colour,
        "is_open": finished < job.total,
        "started": job.started,
        "ends": _estimate(history, job, job.total - finished) if label == "Running" else None,
        "ended": max((span.last for span in spans.values()), default=None) if finished == job.total else None,
    }


def _unsent(store: Redis, job: Job) -> tuple[int, bool]:
    """Return the number of unconfirmed items, and whether the job was revoked before they were sent."""
    # Imported late, because it imports Celery, which `find` does not need.
    from clusterkit.runtime.core.store import revokes  # noqa: PLC0415

    spans = [span for span in named_jobs.unconfirmed(store, job) if span]
    is_revoked = bool(spans) and revokes.has(store, [job_records.task_id(job.prefix, spans[-1][-1])])
    return sum(map(len, spans)), is_revoked


def _is_just_sent(store: Redis, history: History, job: Job) -> bool:
    """Return whether the recorder has yet to read the job's latest tasks. A longer lag is a gap."""
    recorded_until = max(history.coverage().until, time.time() - MAX_LAG)
    return recorded_until < named_jobs.last_sent(store, job) + _ANNOUNCEMENT


def _is_last_revoked(history: History, job: Job) -> bool:
    """Return whether the job's last item is revoked, as it is when the whole job was stopped."""
    task = history.task(job_records.task_id(job.prefix, job.total - 1))
    return bool(task and task.state in VIEWS["REVOKED"])


def _label(counts: dict[str, int], finished: int, *, is_stopped: bool) -> tuple[str, str]:  # noqa: PLR0911
    is_waiting = counts["waiting"] or counts["received"] or counts["retrying"] or counts[NEW]
    if is_stopped and not (counts["waiting"] or counts["retrying"]):
        return "Revoking" if counts["running"] or is_waiting else "Revoked", "dim"
    if counts["running"] or (is_waiting and finished):
        return "Running", "blue"
    if is_waiting:
        return "Waiting", "dim"
    if counts[UNSENT]:
        return "Not all sent", "yellow"
    if counts["unknown"] or counts[UNRECORDED]:
        return "Unknown", "dim"
    if counts["failed"] or counts["dropped"]:
        return "Has failures", "red"
    return ("Partly revoked", "yellow") if counts["revoked"] else ("Finished", "green")


def _estimate(history: History, job: Job, remaining: int) -> float | None:
    """Return when the ``remaining`` tasks will have ended at the recent rate, or None if there is no rate."""
    # The counts are as old as the latest event that the recorder has read.
    now = min(time.time(), history.coverage().until)
    for period in _PERIODS:
        spans = history.spans(Filter(prefix=job.prefix, since=now - period))
        ran = [spans[state] for state in _RAN if state in spans]
        if (count := sum(span.tasks for span in ran)) >= _ENOUGH:
            break
    if count <= 1:
        return None
    first, last = min(span.first for span in ran), max(span.last for span in ran)
    if now - last > max(_PERIODS[0], _STALLED * (last - first) / (count - 1)):
        return None
    # From and to a task's end, because slow tasks end in waves, and the time since the last one says nothing.
    ends = last + remaining * (last - _start_of_run(history, job, first)) / count
    return ends if ends > time.time() else None


def _start_of_run(history: History, job: Job, end: float) -> float:
    """Return when the job's task that ended at ``end`` began, or else the last end while it ran."""
    tasks = history.search(Filter(prefix=job.prefix, since=end, until=math.nextafter(end, math.inf)))
    start = min((task.attempts[-1].started or end for task in tasks if task.attempts), default=end)
    spans = history.spans(Filter(prefix=job.prefix, since=start, until=end))
    return max((spans[state].last for state in _RAN if state in spans), default=start)


def share(job: Progress) -> str:
    """Return words such as `400 of 1,000 (40 %)`. Only a job that has run to its end has 100 %."""
    if not job["total"]:
        return "no items"
    done = job["finished"] - (job["counts"]["revoked"] if job["label"] in {"Revoking", "Revoked"} else 0)
    return f"{done:,} of {job['total']:,} ({100 * done // job['total']} %)"


def sentence(job: Progress) -> str:
    """Return the progress in words."""
    if not job["total"]:
        return f"Job {job['name']} has no items."
    parts = [f"{count:,} {name}" for name, count in job["counts"].items() if count]
    end = f" It ends in about {duration(max(round(job['ends'] - time.time()), 1))}." if job["ends"] else ""
    lag = " New tasks are listed after a few seconds." if job["counts"][NEW] else ""
    return f"Job {job['name']} is at {share(job)}: {', '.join(parts)}.{end}{lag}"


def bar(job: Progress) -> Iterator[tuple[str, float, float]]:
    """Yield the colour, the start and the width of each segment of the bar, in percent."""
    start = 0.0
    for name, part in PARTS.items():
        if part.colour and job["total"] and (exact := 100 * job["counts"][name] / job["total"]):
            width = max(exact, _THINNEST)
            yield part.colour, round(min(start, 100 - width), 2), round(width, 2)
            start += exact
