"""Runs the app's own beat schedulers under a lock in the result store, so that one of each is active."""

from __future__ import annotations

import contextlib
from typing import Any

from celery import Celery
from celery.beat import Scheduler
from celery.utils.log import get_logger
from redbeat import RedBeatScheduler

from clusterkit.runtime.compat.app import apps
from clusterkit.runtime.compat.scheduler import beat
from clusterkit.runtime.contract.schedule_keys import LOCK
from clusterkit.runtime.scheduler import confirmed_runs, schedule_changes

_log = get_logger("celery.beat")


def require_entries(scheduler: Any) -> None:
    """Raise the error of an entry of `beat_schedule` that django-celery-beat's ``scheduler`` could not store.

    django-celery-beat only logs the error. `clusterkit check` finds most errors earlier, but has no database.
    A subclass with its own ``update_from_dict`` is left alone, because it may convert or skip entries. So is
    an entry with a row: an administrator's edit of that row must not stop every periodic task.
    """
    is_library = scheduler.update_from_dict.__module__ == "django_celery_beat.schedulers"
    if is_library and not beat.ignores_schedule(type(scheduler)):
        for name, entry in scheduler.app.conf.beat_schedule.items():
            if not scheduler.Model.objects.filter(name=name).exists():
                scheduler.Entry.from_entry(name, app=scheduler.app, **entry)


def create(app: Celery, name: str, **options: Any) -> Scheduler:
    """Return an instance of the scheduler class `name` (`ClusterFile.app_scheduler`)."""
    own: Any = apps.own_scheduler(app, name)
    if options.get("lazy"):  # only for the start-up banner
        return own(app=app, **options)
    if issubclass(own, RedBeatScheduler):  # it takes the same lock itself
        schedule_changes.in_redbeat(app, own.Entry)
        return confirmed_runs.added_to(own)(app=app, **options)
    lock = app.redbeat_redis.lock(LOCK, timeout=app.conf.redbeat_lock_timeout, thread_local=False)  # type: ignore[attr-defined, unused-ignore]
    return _locked(app, own, lock, **options)


def add(first: Any, names: list[str], **options: Any) -> list[Scheduler]:
    """Run the scheduler classes ``names`` in the loop of ``first`` while that has the lock. Return them.

    An error in any of them ends the process, as it would end that scheduler's own `celery beat`.
    """
    others: list[Any] = []
    for number, name in enumerate(names, 2):
        file = f"{options.get('schedule_filename') or first.app.conf.beat_schedule_filename}-{number}"
        own = apps.own_scheduler(first.app, name)
        others.append(_locked(first.app, own, None, **options | {"schedule_filename": file}))
        if issubclass(own, RedBeatScheduler):
            others[-1].lock_key = None
    tick, close = first.tick, first.close

    def tick_all(*args: Any, **kwargs: Any) -> float:
        seconds: float = tick(*args, **kwargs) or 0.0  # raises if the lock was lost
        for other in () if getattr(first, "clusterkit_standby", False) else others:
            other.clusterkit_lock = confirmed_runs.lock_of(first)
            seconds = min(seconds, other.tick())
            beat.sync_if_due(other)
        return seconds

    def close_all() -> None:
        with contextlib.ExitStack() as stack:
            stack.callback(close)  # last, because it releases the lock
            for other in others:
                stack.callback(other.close)

    if others:
        first.tick, first.close = tick_all, close_all
    return others


def _load_schedule(scheduler: Any) -> None:
    if any(base.__module__ == "django_celery_beat.schedulers" for base in type(scheduler).__mro__):
        schedule_changes.in_database(scheduler.app, scheduler.Model)
    scheduler.setup_schedule()
    require_entries(scheduler)


def _locked(app: Celery, own: Any, lock: Any, **options: Any) -> Scheduler:  # noqa: C901 - a class
    """Return an instance of the class ``own``. Without ``lock``, the caller of `tick` must hold the lock."""
    interval: float = app.conf.beat_max_loop_interval
    own = confirmed_runs.added_to(own)

    class Locked(beat.AllCrontabs, own):
        """The app's scheduler, changed to send tasks only while it holds the cluster-wide scheduler lock.

        It loads the schedule after it acquires the lock, because the previous holder may have changed it.
        """

        __active = False
        clusterkit_lock = lock
        lock_key = getattr(own, "lock_key", None)  # RedBeat's receiver of `beat_init` reads it

        @property
        def clusterkit_standby(self) -> bool:
            return not self.__active

        def tick(self, *args: Any, **kwargs: Any) -> float:
            if not self.__active:
                if lock:
                    if not lock.acquire(blocking=False):
                        return interval
                    _log.info("beat: Acquired lock")
                try:
                    _load_schedule(self)
                except Exception:
                    if lock and lock.owned():  # or the next process would wait for it to expire
                        lock.release()
                    raise
                self.__active = True
            if lock:
                lock.reacquire()  # raises if the lock was lost; the service then restarts as a standby
            return min(super().tick(*args, **kwargs) or 0.0, interval)

        def merge_inplace(self, *args: Any, **kwargs: Any) -> None:
            schedule_changes.in_entries(app, self.schedule)
            super().merge_inplace(*args, **kwargs)

        def should_sync(self) -> bool:
            return self.__active and super().should_sync()

        def close(self) -> None:
            if self.__active:
                self.__active = False
                super().close()
                if lock and lock.owned():
                    lock.release()

    scheduler = Locked(app=app, **options | {"lazy": True})
    # Save after every task, not every three minutes, or a standby that takes over would repeat tasks.
    scheduler.sync_every_tasks = 1
    return scheduler
