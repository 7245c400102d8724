"""The scheduler's side of `monitor.timetable`: describes the schedule, and sends entries on request."""

from __future__ import annotations

import calendar
import contextlib
import functools
import itertools
import json
import math
import os
import socket
import time
from datetime import UTC, datetime, tzinfo
from typing import Any, Final

from celery import signals, states
from celery.schedules import crontab, schedule
from celery.utils.log import get_logger
from celery.utils.time import maybe_make_aware
from redbeat import RedBeatScheduler
from redis.exceptions import RedisError

from clusterkit.runtime.compat.scheduler import beat
from clusterkit.runtime.contract.attempts import State, text
from clusterkit.runtime.contract.headers import ENTRY
from clusterkit.runtime.contract.node_file import DIGEST_VARIABLE
from clusterkit.runtime.contract.schedule_keys import ANSWER, CRASH, DUE, PREFIX, REPORT, REQUESTS
from clusterkit.runtime.core.store import periodic_runs
from clusterkit.runtime.core.store.connection import store_client
from clusterkit.runtime.scheduler.clock_check import CLOCK_TOLERANCE

_log = get_logger("celery.beat")

_MAX_ENTRIES: Final = 1_000
#: The pause after a report is 50 times the time that it took, but within these limits in seconds.
_PAUSE_FACTOR, _MIN_PAUSE, _MAX_PAUSE = 50, 4.0, 60.0
#: The packages whose schedule classes mean what their attributes say.
_KNOWN: Final = ("celery.", "django_celery_beat.", "redbeat.")
_NO_RUN: Final = {"last_run": "", "last_id": "", "outcome": ""}
_DONE: Final = frozenset({State.SUCCESS, State.IGNORED, State.REPLACED})
_FAILED: Final = frozenset({State.FAILURE, State.REVOKED})
#: An entry counts as new if one of these fields of its report changes.
_DEFINITION: Final = ("task", "rule", "timezone", "enabled")
_TOLERANCE: Final = CLOCK_TOLERANCE.total_seconds()
#: Seconds for which a crash is reported: enough for the next scheduler to import a large app.
_CRASH_EXPIRY: Final = 300
_UNITS: Final = {"day": 86_400, "hour": 3_600, "minute": 60, "second": 1}
#: The most times of day that a rule lists one by one.
_MAX_TIMES: Final = 4


class Reporter:
    """Extends the methods ``tick`` and ``apply_async`` of any beat ``scheduler``.

    The report includes the ``others``, which run in that scheduler's ticks (`app_scheduler.add`).
    """

    def __init__(self, scheduler: Any, *others: Any) -> None:
        self._scheduler, self._cluster = scheduler, scheduler.app.conf.clusterkit_cluster_file
        self._store: Any = store_client(self._cluster, retry_for=0)
        #: Entry name -> its latest run, with the keys of `_NO_RUN`. An outcome outlives the result.
        self._runs: dict[str, dict[str, str]] = {}
        #: Entry name -> its part of the last report, which may be another scheduler's.
        self._reported: dict[str, dict[str, Any]] = {}
        #: Entry name -> the Unix time at which it first fell due since the last report.
        self._fell_due: dict[str, float] = {}
        self._missing: list[str] = []
        self._next_report, self._error = 0.0, ""
        self._all, self._tick = (scheduler, *others), scheduler.tick
        scheduler.tick = self.tick
        for member in self._all:
            member.apply_async = functools.partial(self.apply_async, member.apply_async)

    def apply_async(self, send: Any, /, entry: Any, *args: Any, **options: Any) -> Any:
        """Send the task of ``entry`` with a scheduler's own method ``send``, and remember its id."""
        run = {"last_id": "", "outcome": "not sent"}
        self._fell_due.setdefault(entry.name, time.time())

        def mark(headers: dict[str, Any], **_: Any) -> None:
            headers[ENTRY] = text(str(entry.name))

        # A scheduler would save a change to the entry's options. After a weak receiver has died, Celery 5.5
        # and 5.6 miss the receivers that connect later.
        signals.before_task_publish.connect(mark, weak=False)
        try:
            result = send(entry, *args, **options)
            task_id, is_ignored = getattr(result, "id", ""), getattr(result, "ignored", False)
            # The app's own backend is not read: it could block the scheduler.
            is_stored = task_id and not (is_ignored or self._cluster.app_backend)
            run = {"last_id": task_id, "outcome": states.PENDING if is_stored else "sent"}
            return result
        finally:
            signals.before_task_publish.disconnect(mark)
            self._runs[entry.name] = run | {"last_run": datetime.now(UTC).isoformat()}

    def tick(self, *args: Any, **options: Any) -> Any:
        """Send the tasks that are due or requested, report the schedule, and return the seconds to sleep."""
        try:
            seconds = self._tick(*args, **options)
        except RedisError:  # the status checks the store itself
            raise
        except Exception as error:
            # The service is restarted, and counts as running while it imports the app.
            with contextlib.suppress(Exception):
                self._store.set(CRASH, type(error).__name__, ex=_CRASH_EXPIRY)
            raise
        try:
            if not getattr(self._scheduler, "clusterkit_standby", False):
                self._serve()
            self._error = ""
        except Exception as error:  # noqa: BLE001 - a report must never stop the schedule
            if self._error != (problem := repr(error)):
                _log.warning("beat: cannot report the schedule or take requests: %s", problem)
            self._error = problem
        return seconds

    def _serve(self) -> None:
        if not self._next_report:  # the first tick: continue the previous scheduler's record
            self._store.delete(CRASH)
            for entry in json.loads(self._store.get(REPORT) or "{}").get("entries", ()):
                self._runs.setdefault(entry["name"], {key: entry[key] for key in _NO_RUN})
                self._reported[entry["name"]] = entry
            self._next_report = time.monotonic()
        answers = {}
        for request in self._store.smembers(REQUESTS):
            if self._store.srem(REQUESTS, request):
                key, name = json.loads(request)
                answers[key] = self._send(name)
        try:
            if answers or time.monotonic() >= self._next_report:
                self._report()  # first, so that a caller sees its run in the list
        finally:
            for key, answer in answers.items():
                self._store.set(ANSWER + key, json.dumps(answer), ex=120)

    def _send(self, name: str) -> dict[str, str]:
        fell_due = dict(self._fell_due)
        try:
            for scheduler in self._all:
                for found in self._entries(scheduler, name):
                    return self._send_entry(scheduler, found)
        except Exception as error:  # noqa: BLE001 - the app's code may raise anything
            _log.exception("beat: cannot send %r on request", name)
            return {"error": f"{type(error).__name__}: {error}"}
        finally:
            self._fell_due = fell_due  # a requested run was not due, so its failure is no missed run
        return {}

    def _send_entry(self, scheduler: Any, found: Any) -> dict[str, str]:
        entry = scheduler.Entry(found, app=scheduler.app) if hasattr(scheduler, "Model") else found
        _log.info("Scheduler: Sending task %s (%s) on request", entry.name, entry.task)
        if "apply_entry" not in beat.own_names(type(scheduler)):
            result = scheduler.apply_async(entry, producer=scheduler.producer, advance=False)
            return {"id": getattr(result, "id", "")}
        # The app's method may prepare the run. Like Celery's, it returns nothing and only logs errors.
        before = self._runs.get(entry.name, _NO_RUN)
        scheduler.apply_entry(entry, producer=scheduler.producer)
        run = self._runs.get(entry.name, _NO_RUN)
        if run is before or run["outcome"] == "not sent":
            return {"error": "the app's scheduler class was not seen to send a task"}
        return {"id": run["last_id"]}

    def _entries(self, scheduler: Any, name: str | None = None) -> list[Any]:
        """Return the entry ``name``, or else up to 1,001 entries. For django-celery-beat, they are rows."""
        limit = _MAX_ENTRIES + 1
        if hasattr(scheduler, "Model"):  # its `schedule` omits disabled entries, and later one-off entries
            rows = scheduler.Model.objects.select_related("interval", "crontab", "solar", "clocked")
            return list(rows.order_by("-enabled", "name")[:limit] if name is None else rows.filter(name=name))
        if not isinstance(scheduler, RedBeatScheduler):
            return [entry for entry in scheduler.schedule.values() if name in {None, entry.name}][:limit]
        found, keys = [], self._store.zrangebyscore(DUE, "-inf", "+inf", 0, limit) if name is None else ()
        for key in [key.decode() for key in keys] if name is None else [PREFIX + name]:
            with contextlib.suppress(KeyError):
                found.append(scheduler.Entry.from_key(key, app=scheduler.app))
        return found

    def _report(self) -> None:
        started = time.monotonic()
        self._next_report = started + _MIN_PAUSE
        entries = [entry for scheduler in self._all for entry in self._entries(scheduler)]
        notes = [f"Only {_MAX_ENTRIES:,} of the entries are listed."] if len(entries) > _MAX_ENTRIES else []
        if self._cluster.app_scheduler:
            notes.append(
                "The app has its own scheduler class. Entries that it has not loaded are missing,"
                " and it may not follow these rules and next runs."
            )
        # clusterkit's RedBeat scheduler restores a missing entry. A row may have been deleted on purpose.
        if self._cluster.app_scheduler or hasattr(self._scheduler, "Model"):
            notes += self._left_out(entries) if len(entries) <= _MAX_ENTRIES else []
        for name in self._runs.keys() - {entry.name for entry in entries}:
            del self._runs[name]
        host = os.environ.get("CLUSTERKIT_HOST") or socket.gethostname()
        rows = sorted(map(self._describe, entries[:_MAX_ENTRIES]), key=lambda entry: entry["name"])
        report = {
            "scheduler": f"{host}, process {os.getpid()}",
            "at": datetime.now(UTC).isoformat(timespec="seconds"),
            "notes": notes,
            "entries": rows,
        }
        if digest := os.environ.get(DIGEST_VARIABLE):
            report["export"] = digest
        self._reported, self._fell_due = {row["name"]: row for row in rows}, {}
        self._store.set(REPORT, json.dumps(report))
        pause = _PAUSE_FACTOR * (time.monotonic() - started)
        self._next_report = started + min(max(pause, _MIN_PAUSE), _MAX_PAUSE)

    def _left_out(self, entries: list[Any]) -> list[str]:
        """Return a note, and log it once, if ``entries`` lack a part of `beat_schedule`."""
        missing = sorted(
            {*map(str, self._scheduler.app.conf.beat_schedule)} - {str(entry.name) for entry in entries}
        )
        note = f"No scheduler has loaded these entries of beat_schedule: {', '.join(missing)}."
        if missing and missing != self._missing:
            _log.warning("beat: %s", note)
        self._missing = missing
        return [note] if missing else []

    def _describe(self, entry: Any) -> dict[str, Any]:
        app, before = self._scheduler.app, self._reported.get(entry.name, {})
        records = []
        with contextlib.suppress(Exception):  # the report is still useful without the latest runs
            records = periodic_runs.read(self._store, text(str(entry.name)))
        run, count = self._runs.get(entry.name, _NO_RUN), getattr(entry, "total_run_count", 0)
        self._update_outcome(run, records)
        row = {"name": entry.name, "task": entry.task, "enabled": getattr(entry, "enabled", True)}
        row |= {"rule": "unknown", "timezone": "", "next_run": "", "run_count": count}
        rule: Any = None
        zone: tzinfo = UTC
        with contextlib.suppress(Exception):  # one broken entry must not hide the others
            rule = entry.schedule
            zone = datetime.now(getattr(rule, "tz", app.timezone)).tzinfo or UTC  # raises unless it is a zone
            row |= {"rule": in_words(rule), "timezone": str(zone)}
            last = maybe_make_aware(entry.last_run_at or getattr(entry, "date_changed", None) or app.now())
            known = _seconds(run["last_run"])
            # `schedule_changes` moves the last run too, but counts none.
            if count and not (known and (last.timestamp() - known < 1 or count == before.get("run_count"))):
                # Another scheduler did not report this run.
                run = self._runs[entry.name] = _NO_RUN | {"last_run": last.isoformat()}
            if row["enabled"] and type(rule).__module__.startswith(_KNOWN):
                due = _next_run(rule, last.astimezone(zone))
                if (start := getattr(entry, "start_time", None)) and maybe_make_aware(start) > app.now():
                    due = entry.due_start_time(zone)
                row["next_run"] = _iso(due.timestamp(), zone)
        successes = [min(record.at, time.time()) for record in records if record.state in _DONE]
        row["last_success"] = _iso(max([_seconds(before.get("last_success")), *successes]), zone)
        due = self._unmet_due(row, before, rule, zone) if row["enabled"] else 0
        countdown = (getattr(entry, "options", None) or {}).get("countdown")
        extra = _time_limit(records, due) + (countdown if isinstance(countdown, int | float) else 0)
        row |= {"due": _iso(due, zone), "extra_seconds": round(extra)}
        return row | run | {"last_run": _iso(_seconds(run["last_run"]), zone)}

    def _update_outcome(self, run: dict[str, str], records: list[periodic_runs.Run]) -> None:
        if not run["last_id"] or run["outcome"] in _DONE:
            return
        if run["outcome"] not in {"sent", *_FAILED}:
            with contextlib.suppress(Exception):  # for example, a result that cannot be decoded
                run["outcome"] = self._scheduler.app.backend.get_task_meta(run["last_id"], cache=False)[
                    "status"
                ]
        for record in records:
            if record.task_id == run["last_id"] and record.state != State.STARTED:
                run["outcome"] = record.state

    def _unmet_due(self, row: dict[str, Any], before: dict[str, Any], rule: Any, zone: Any) -> float:
        """Return the Unix time of the first due run that no success has followed, or 0 if it is unknown.

        A time that has passed stays until a success, whatever became of its run. ``row`` is the entry's new
        report, and ``before`` its last one.
        """
        since, success = time.time(), _seconds(row["last_success"])
        if all(row[key] == before.get(key) for key in _DEFINITION):
            if success > _seconds(before.get("last_success")):
                since = min(since, success + _TOLERANCE)  # the success may be days old, after an outage
            elif 0 < (due := _seconds(before.get("due"))) <= since:
                return due
        due = _seconds(row["next_run"])
        if 0 < due <= since:  # a skipped run does not move the next one
            with contextlib.suppress(Exception):  # for example, the rule has no further run
                due = _next_run(rule, datetime.fromtimestamp(since, zone)).timestamp()
        times = [due] if due > since else []
        # Also a first run that is sent at once, and one that the app's own schedule class has decided on.
        if (fell_due := self._fell_due.get(row["name"], 0)) > success + _TOLERANCE:
            times.append(fell_due)
        return min(times, default=0)


def _time_limit(records: list[periodic_runs.Run], due: float) -> float:
    """Return the time limit of a run that is running now, unless it started after a failure since ``due``.

    Without that exception, the runs of a frequent entry that keeps failing would interrupt its alert.
    """
    failures = (record.at for record in records if record.state in _FAILED and record.at > due - _TOLERANCE)
    failed, latest = min(failures, default=math.inf), {record.task_id: record for record in records}
    limits = (
        record.time_limit
        for record in latest.values()
        if record.state == State.STARTED and time.time() - record.time_limit - _TOLERANCE < record.at < failed
    )
    return max(limits, default=0)


def _seconds(moment: str | None) -> float:
    return datetime.fromisoformat(moment).timestamp() if moment else 0


def _iso(seconds: float, zone: Any) -> str:
    return datetime.fromtimestamp(seconds, zone).isoformat(timespec="seconds") if seconds else ""


def _next_run(rule: Any, last: datetime) -> Any:
    if isinstance(rule, crontab):
        start, delta, _ = rule.remaining_delta(last)
        return start + delta
    if isinstance(rule, schedule) and not rule.relative:
        return last.astimezone(UTC) + rule.run_every
    return rule.remaining_estimate(last) + datetime.now(UTC)


def in_words(rule: Any) -> str:
    """Describe a Celery schedule, such as `at 02:30 on Monday to Friday`."""
    if not type(rule).__module__.startswith(_KNOWN):
        return f"decided by {type(rule).__name__}"
    if isinstance(rule, schedule):
        unit = next((unit for unit, size in _UNITS.items() if rule.seconds % size == 0), "second")
        return _every(rule.seconds / _UNITS[unit], unit)
    if not isinstance(rule, crontab):
        return "once" if hasattr(rule, "clocked_time") else str(rule).strip("<>")
    minutes, hours = sorted(rule.minute), sorted(rule.hour)
    week = [calendar.day_name[day - 1] for day in range(7)]  # Celery starts with Sunday
    days = [
        words.format(_ranges(values, names))
        for words, values, count, names in (
            ("on {}", rule.day_of_week, 7, week),
            ("on day {} of the month", rule.day_of_month, 31, range(32)),
            ("in {}", rule.month_of_year, 12, calendar.month_name),
        )
        if len(values) < count
    ]
    if len(minutes) * len(hours) <= _MAX_TIMES:
        times = ", ".join(f"{hour:02}:{minute:02}" for hour in hours for minute in minutes)
        return " ".join([f"at {times}", *(days or ["every day"])])
    step = 60 // len(minutes)
    is_regular = len(minutes) > 1 and minutes == [*range(0, 60, step)] and 60 % step == 0
    when = _every(step, "minute") if is_regular else f"every hour at minute {_ranges(minutes, range(60))}"
    during = [] if hours == [*range(24)] else [f"during hour {_ranges(hours, range(24))}"]
    return " ".join([when, *during, *days])


def _every(number: float, unit: str) -> str:
    return f"every {unit}" if number == 1 else f"every {number:.10g} {unit}s"


def _ranges(values: Any, names: Any) -> str:
    runs = itertools.groupby(enumerate(sorted(values)), lambda pair: pair[1] - pair[0])
    ends = ([str(names[value]) for _, value in run] for _, run in runs)
    return ", ".join(f"{end[0]} to {end[-1]}" if end[2:] else ", ".join(end) for end in ends)
