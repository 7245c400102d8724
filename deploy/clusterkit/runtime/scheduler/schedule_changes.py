"""Applies a release's `beat_schedule` to the entries that a scheduler has stored.

Every scheduler keeps an entry's last run when its rule changes, and then makes up for the new rule's times
since that run. An entry that moves from 10:01 to 10:02 would run again, at whatever time it is deployed. Call
these functions before the scheduler stores the new rules.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime, time, timedelta
from typing import Any, Final

from celery import Celery
from celery.schedules import crontab, solar
from celery.utils.log import get_logger
from celery.utils.time import maybe_make_aware
from redbeat.schedulers import ensure_conf, get_redis
from redbeat.schedules import rrule

from clusterkit.runtime.contract.schedule_keys import ROWS

_log = get_logger("celery.beat")

#: The shortest day, with daylight saving time.
_DAY: Final = timedelta(hours=23)
#: RedBeat stores due times in whole seconds.
_ROUNDING: Final = timedelta(seconds=1)


def in_redbeat(app: Celery, kind: Any) -> None:
    """Keep RedBeat's entries, of the class ``kind``, from repeating a run."""
    conf = ensure_conf(app)
    for name, rule in _calendar_rules(app):
        with _logged(name), contextlib.suppress(KeyError):
            entry = kind.from_key(conf.key_prefix + name, app=app)
            # A stored rule has no time zone, so only its due time shows a change of the app's.
            due = datetime.fromtimestamp(get_redis(app).zscore(conf.schedule_key, entry.key) or 0, UTC)
            if last := _last_run(app, name, entry.last_run_at, entry.schedule, rule, due):
                entry.next(last_run_at=last, only_update_last_run_at=True)


def in_entries(app: Celery, stored: Mapping[str, Any]) -> None:
    """Keep the ``stored`` entries of Celery's own scheduler classes from repeating a run."""
    for name, rule in _calendar_rules(app):
        with _logged(name):
            entry = stored.get(name)
            if entry and (last := _last_run(app, name, entry.last_run_at, entry.schedule, rule)):
                entry.last_run_at = last


def in_database(app: Celery, model: Any) -> None:
    """Keep django-celery-beat's rows from repeating a run, and delete those that only a release had added.

    A row belongs to a release if `beat_schedule` has created it. The first call cannot know that, and takes
    every row that `beat_schedule` names.
    """
    store, names = get_redis(app), set(app.conf.beat_schedule)
    owned, rows = store.smembers(ROWS), {row.name: row for row in model.objects.filter(name__in=names)}
    # Before the rows are created, so that a crash leaves none behind. "" marks the first call as done.
    store.sadd(ROWS, "", *(names - rows.keys() if owned else names))
    for name in owned - names - {""}:
        for row in model.objects.filter(name=name):
            _log.info("beat: deleting %r, which is no longer in beat_schedule", name)
            row.delete()  # unlike a query's, this method notifies the active scheduler
        store.srem(ROWS, name)
    for name, row in rows.items():
        # Keep an overdue first run: it counts from `date_changed`, which storing the entry resets.
        with _logged(name):
            if row.enabled and not (row.last_run_at or row.start_time):
                rule = row.schedule
                if rule.is_due(maybe_make_aware(row.date_changed).astimezone(rule.tz))[0]:
                    model.objects.filter(pk=row.pk, last_run_at=None).update(last_run_at=row.date_changed)
    for name, rule in _calendar_rules(app):
        with _logged(name):
            row = rows.get(name)
            if row and (last := _last_run(app, name, row.last_run_at, row.schedule, rule)):
                last = last if row.last_run_at.tzinfo else last.replace(tzinfo=None)
                model.objects.filter(pk=row.pk, last_run_at=row.last_run_at).update(last_run_at=last)


def _calendar_rules(app: Celery) -> Iterator[tuple[str, Any]]:
    """Yield the rules that name times. An interval is due only when it has passed since the last run."""
    for name, entry in app.conf.beat_schedule.items():
        if isinstance(rule := dict(entry).get("schedule"), crontab | solar | rrule):
            rule.app = app
            yield name, rule


def _last_run(  # noqa: PLR0913, PLR0917
    app: Celery, name: str, last: datetime | None, old: Any, new: Any, old_due: datetime | None = None
) -> datetime | None:
    """Return the time from which the rule ``new`` must count, in UTC, or None to count from ``last``.

    The ``last`` run stands for the new rule's past times that are nearer to it than to the next run of the
    rule ``old``. A daily or rarer run also stands for the rest of its day. Any later time is made up for, so
    moving an entry from 10:05 to 10:02, at 10:03, skips no day.
    """
    if last is None:
        return None
    now: datetime = maybe_make_aware(app.now()).astimezone(UTC)
    last = maybe_make_aware(last).astimezone(UTC)

    def due(rule: Any, since: datetime) -> datetime:
        left: timedelta | None = rule.remaining_estimate(since.astimezone(rule.tz))
        return now + (timedelta(days=36_500) if left is None else left)

    old_due = max(due(old, last), old_due or last)
    if old_due <= now + _ROUNDING:  # a run is owed, even without a change
        return None
    covered: datetime = last + (old_due - last) / 2
    if old_due - last >= _DAY:
        covered = max(covered, datetime.combine(last.astimezone(new.tz), time.max, new.tz).astimezone(UTC))
    covered = min(covered, now)
    if due(new, last) > covered:
        return None
    _log.info("beat: %r has a new schedule, and does not repeat its run of %s", name, last.isoformat())
    return covered


@contextlib.contextmanager
def _logged(name: str) -> Iterator[None]:
    try:
        yield
    except Exception:  # noqa: BLE001 - one broken entry must not stop the others
        _log.exception("beat: cannot compare %r with its stored schedule, so it may repeat a run", name)
