"""django-celery-beat's scheduler with RedBeat's lock, so that only one of several schedulers sends tasks."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

from celery import Celery
from celery.utils.log import get_logger
from django.conf import settings
from django.db import DatabaseError, InterfaceError
from django.utils import timezone
from django_celery_beat.schedulers import DatabaseScheduler as Unlocked
from redbeat.schedulers import ensure_conf

from clusterkit.runtime.compat import registry
from clusterkit.runtime.compat.scheduler import beat
from clusterkit.runtime.scheduler import schedule_changes
from clusterkit.runtime.scheduler.app_scheduler import require_entries
from clusterkit.runtime.scheduler.clock_check import CLOCK_TOLERANCE, ClockCheck
from clusterkit.runtime.scheduler.confirmed_runs import ConfirmedRuns

_log = get_logger("celery.beat")


class DatabaseScheduler(ConfirmedRuns, beat.AllCrontabs, Unlocked):
    """A django-celery-beat scheduler that sends tasks only while it holds RedBeat's lock in Redis."""

    lock: Any = None

    def __init__(self, app: Celery, **options: Any) -> None:
        redbeat = ensure_conf(app)
        registry.apply(registry.Role.SCHEDULER)
        self._clock_check = ClockCheck()
        self.lock_key = redbeat.lock_key
        self.lock_timeout = redbeat.lock_timeout
        super().__init__(app, **options)

    def setup_schedule(self) -> None:
        """Store the app's `beat_schedule` in the database. Raise the error of an entry that it rejects."""
        schedule_changes.in_database(self.app, self.Model)
        super().setup_schedule()
        require_entries(self)

    def tick(self, *arguments: Any, **options: Any) -> float:
        """Send the tasks that are due, and return the seconds until the next tick."""
        now = datetime.now(UTC)
        set_back = now < self._clock_check.last
        if self._clock_check.is_due(now) and (self._reset_future_times(now) or set_back):
            beat.invalidate_heap(self)
        beat.reload_if_no_heap(self)  # another scheduler may have been active for days
        self.lock.extend(int(self.lock_timeout))
        seconds: float = super().tick(*arguments, **options)
        return seconds

    def _reset_future_times(self, now: datetime) -> int:
        """Set last-run times that are in the future to `now`, and return how many were changed.

        An entry without `last_run_at` is scheduled from `date_changed`, so that field is reset instead. An
        entry that has `last_run_at` but never ran is left alone: the app has postponed it on purpose.
        """
        if not getattr(settings, "DJANGO_CELERY_BEAT_TZ_AWARE", True):
            now = now.replace(tzinfo=None)
        rows, changed_now = self.Model.objects, timezone.now()
        try:
            ran = rows.filter(total_run_count__gt=0, last_run_at__gt=now + CLOCK_TOLERANCE)
            new = rows.filter(last_run_at=None, date_changed__gt=changed_now + CLOCK_TOLERANCE)
            count: int = ran.update(last_run_at=now) + new.update(date_changed=changed_now)
        except (DatabaseError, InterfaceError) as error:
            _log.warning("beat: cannot check for last runs in the future; retrying in a minute: %s", error)
            return 0
        if count:
            _log.warning("beat: the last run of %d entries is in the future; they count as just run", count)
        return count

    def close(self) -> None:
        """Save the last-run times and release the lock."""
        super().close()
        if self.lock and self.lock.owned():
            self.lock.release()
