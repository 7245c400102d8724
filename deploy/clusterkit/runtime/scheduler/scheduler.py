"""The Celery beat scheduler: RedBeat, which keeps the schedule and a lock in Redis, with two fixes.

RedBeat 2.4 uses local times, so entries stall or run continuously when daylight saving time changes. This
module uses UTC instead. This module also keeps custom schedule classes, which RedBeat would discard.
"""

from __future__ import annotations

import contextlib
import gc
import json
import os
import signal
import threading
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, Final, Self

from celery import Celery
from celery.beat import Scheduler as BeatScheduler
from celery.schedules import BaseSchedule, crontab, schedstate, schedule
from celery.signals import beat_init
from celery.utils.log import get_logger
from celery.utils.time import maybe_make_aware
from kombu.utils.encoding import bytes_to_str
from redbeat import RedBeatScheduler, RedBeatSchedulerEntry
from redbeat.decoder import RedBeatJSONDecoder, RedBeatJSONEncoder
from redbeat.schedulers import get_redis
from redbeat.schedules import rrule
from redis.exceptions import RedisError

from clusterkit.runtime.compat import registry
from clusterkit.runtime.compat.app import apps
from clusterkit.runtime.compat.scheduler.beat import EntryClock, entry_of, has_django_tables
from clusterkit.runtime.contract import pauses
from clusterkit.runtime.contract.schedule_keys import DUE, EPOCH, PREFIX, STATICS
from clusterkit.runtime.core.config import stops
from clusterkit.runtime.core.config.app_choices import schedulers
from clusterkit.runtime.core.config.app_setup import STATE_VARIABLE, enter_flask_context
from clusterkit.runtime.core.store import paused_queues
from clusterkit.runtime.core.store.connection import RETRY_TIMEOUT, store_client
from clusterkit.runtime.scheduler import app_scheduler, confirmed_runs, schedule_changes, schedule_reporter
from clusterkit.runtime.scheduler.clock_check import CLOCK_TOLERANCE, ClockCheck
from clusterkit.runtime.util import probes

_log = get_logger("celery.beat")

#: A schedule entry option: skip a run that is more than this many seconds late.
STARTING_DEADLINE: Final = "starting_deadline"
#: Twice the 5 s between ticks. A shorter deadline would skip runs that are on time.
_SHORTEST_DEADLINE: Final = 10
#: Stored in place of a custom schedule, so that a scheduler without its code never runs it.
_NEVER: Final = timedelta(days=36_500)
#: Seconds between checks, and log lines, on a host that has missed a deployment.
_PAUSE_INTERVAL: Final = 60
#: Seconds between checks whether another scheduler has the lock.
_LOCK_INTERVAL: Final = 0.5


def last_run_in_future(store: Any, now: datetime) -> list[str]:
    """Return the names of the schedule entries that beat recorded as last run in the future.

    This happens when a clock is set back. Differences up to `CLOCK_TOLERANCE` are ignored. So are entries
    that the app itself created in Redis with a future `last_run_at`, to postpone their first run.

    Raises:
        redis.exceptions.RedisError: `store` did not respond.
    """
    keys = [bytes_to_str(key) for key in store.zrangebyscore(DUE, 0, "+inf")]
    if not keys:
        return []
    with store.pipeline(transaction=False) as commands:
        commands.smembers(STATICS)
        for key in keys:
            commands.hget(key, "meta")
        statics, *stored = commands.execute()
    static_names = {bytes_to_str(name) for name in statics}
    found = []
    for key, text in zip(keys, stored, strict=True):
        name, meta = key.removeprefix(PREFIX), RedBeatSchedulerEntry.decode_meta(text)
        by_scheduler = name in static_names or "total_run_count" in meta
        if by_scheduler and (meta["last_run_at"] or EPOCH) > now + CLOCK_TOLERANCE:
            found.append(name)
    return found


class Entry(EntryClock, RedBeatSchedulerEntry):
    """A schedule entry whose times are in UTC."""

    @classmethod
    def from_key(cls, key: str, app: Celery) -> Self:
        """Load the entry at the Redis `key`. What JSON cannot hold is restored from `beat_schedule`."""
        entry: Self = super().from_key(key, app=app)
        own = dict(app.conf.beat_schedule.get(entry.name, {}))
        for name in own.keys() & {"args", "kwargs"}:
            # RedBeat puts a naive datetime in UTC. Arguments that were edited in the store stay.
            with contextlib.suppress(TypeError, ValueError):
                stored = json.loads(json.dumps(own[name], cls=RedBeatJSONEncoder), cls=RedBeatJSONDecoder)
                if stored == getattr(entry, name):
                    setattr(entry, name, own[name])
        given = own.get("schedule")
        if isinstance(given, BaseSchedule):
            given.app = app
            if _is_custom(given):
                entry.schedule = given
        return entry

    def save(self) -> Self:
        """Save this schedule entry in Redis.

        RedBeat cannot serialize a custom schedule object, so a dummy interval is stored in its place.
        `from_key` restores the real object from the app's `beat_schedule`.
        """
        if not _is_custom(self.schedule):
            super().save()
            return self
        type(self)(**dict(self, schedule=schedule(_NEVER))).save()
        get_redis(self.app).zadd(self.app.redbeat_conf.schedule_key, {self.key: self.score})
        return self

    def default_now(self) -> datetime:
        """Return the current time in UTC."""
        now: datetime = maybe_make_aware(super().default_now())
        return now.astimezone(UTC)

    @property
    def due_at(self) -> datetime | None:
        """The time at which the scheduler must next check the entry, or None for never."""
        if self.last_run_at is None:
            return self.default_now()
        if _is_custom(self.schedule) and type(self.schedule) is not crontab:
            return EPOCH  # check on every tick: only its `is_due` knows
        remaining = self.schedule.remaining_estimate(self.last_run_at)
        now = maybe_make_aware(self.schedule.app.now()).astimezone(UTC)  # a crontab's own clock may differ
        # Not "now" for an overdue entry: a standby scheduler with a wrong clock stores this time, too.
        return None if remaining is None else max(now + remaining, EPOCH)

    def is_due(self) -> schedstate:
        """Return whether the entry is due now, and the seconds until the next check."""
        if not self.enabled:
            return super().is_due()
        try:
            # Celery's own scheduler gives the time of the last run in the app's time zone.
            state = self.schedule.is_due((self.last_run_at or EPOCH).astimezone(self.schedule.tz))
            return self._unless_too_late(state) if state[0] and self.last_run_at else state
        except Exception:  # noqa: BLE001 - a bug in one custom schedule must not stop the others
            _log.exception("beat: cannot determine when %r is due", self.name)
            return schedstate(is_due=False, next=None)

    def _unless_too_late(self, state: schedstate) -> schedstate:
        deadline = self.options.get(STARTING_DEADLINE)
        if deadline is None or _is_custom(self.schedule):
            return state
        deadline = timedelta(seconds=max(deadline, _SHORTEST_DEADLINE))
        now = self.default_now()
        wait: timedelta | None
        if isinstance(self.schedule, schedule):
            late = (now - self.last_run_at) % self.schedule.run_every
            too_late, wait = late > deadline, self.schedule.run_every - late
        else:
            wait = self.schedule.remaining_estimate(now - deadline)  # positive if no run is recent enough
            too_late = wait is None or wait > timedelta(0)
        return schedstate(is_due=False, next=wait and wait.total_seconds()) if too_late else state


class Scheduler(confirmed_runs.ConfirmedRuns, RedBeatScheduler):
    """RedBeat's scheduler with UTC entries and recovery from clock jumps."""

    Entry = Entry

    def __init__(self, app: Celery, **options: Any) -> None:
        registry.apply(registry.Role.SCHEDULER)
        self._clock_check = ClockCheck()
        #: The name of an entry of `beat_schedule` -> its stored field `meta`, which has its last run.
        self._last_meta: dict[str, str] = {}
        #: The entries of `beat_schedule` that the last check did not find in the store.
        self._vanished: set[str] = set()
        super().__init__(app, **options)

    def setup_schedule(self) -> None:
        """Store the app's `beat_schedule`, without repeating a run of an entry whose time has changed."""
        schedule_changes.in_redbeat(self.app, self.Entry)
        super().setup_schedule()

    def update_from_dict(self, entries: dict[str, Any]) -> None:
        """Store ``entries``. An existing entry gets its new definition, and keeps its last run.

        The app may require an older RedBeat: 2.3.2 keeps the old definition, and 2.2 postpones the next run.
        """
        for name, fields in entries.items():
            try:
                stored = self.Entry.from_key(self.app.redbeat_conf.key_prefix + name, app=self.app)  # type: ignore[attr-defined, unused-ignore]
            except KeyError:
                super().update_from_dict({name: fields})
                continue
            entry = entry_of(self, name, fields)
            entry.last_run_at = stored.last_run_at
            entry.save()

    def tick(self, *args: Any, **options: Any) -> float:
        """Send the tasks that are due, and return the seconds until the next tick."""
        now = maybe_make_aware(self.app.now()).astimezone(UTC)
        is_check_due = self._clock_check.is_due(now)
        if is_check_due or self._vanished:
            self._restore_vanished()
        if is_check_due:
            for name in last_run_in_future(get_redis(self.app), now):
                _log.warning("beat: the last run of %r is in the future; it now counts as just run", name)
                with contextlib.suppress(KeyError):  # it was deleted meanwhile
                    entry = self.Entry.from_key(PREFIX + name, app=self.app)
                    entry.next(last_run_at=now, only_update_last_run_at=True)
        seconds: float = super().tick(*args, **options)
        return seconds

    def maybe_due(self, entry: Any, **options: Any) -> Any:
        """Send ``entry`` if it is due, and remember its last run. Return the seconds to its next check."""
        seconds = super().maybe_due(entry, **options)
        if entry.name in self.app.conf.beat_schedule and (
            meta := get_redis(self.app).hget(entry.key, "meta")
        ):
            self._last_meta[entry.name] = meta
        return seconds

    def _restore_vanished(self) -> None:
        """Store each entry of `beat_schedule` again whose record is gone, with its last run.

        The next release's standby removes an entry on purpose: first its record, and then its name in
        `STATICS`. So an entry must be listed there, and be missing, in two checks.
        """
        store, entries = get_redis(self.app), self.app.conf.beat_schedule
        listed = store.smembers(STATICS)
        names = [name for name in entries if name in listed]
        with store.pipeline(transaction=False) as commands:
            for name in names:
                commands.hget(PREFIX + name, "meta").hget(PREFIX + name, "definition").zscore(
                    DUE, PREFIX + name
                )
            replies = iter(commands.execute())
        vanished = set()
        for name, meta, definition, due in zip(names, replies, replies, replies, strict=True):
            if meta:
                self._last_meta[name] = meta
            if not definition or due is None:
                vanished.add(name)
        for name in vanished & self._vanished:
            _log.warning("beat: restoring %r from beat_schedule, because its record has vanished", name)
            if name in self._last_meta:
                store.hsetnx(PREFIX + name, "meta", self._last_meta[name])
            self.update_from_dict({name: entries[name]})
            with contextlib.suppress(KeyError):  # RedBeat has logged why it cannot store the entry
                store.zadd(DUE, {PREFIX + name: self.Entry.from_key(PREFIX + name, app=self.app).score})
        self._vanished = vanished - self._vanished

    def apply_async(self, entry: RedBeatSchedulerEntry, *args: Any, **options: Any) -> Any:
        """Send the task of `entry`, without the beat-only option `starting_deadline`."""
        entry.options = {name: value for name, value in entry.options.items() if name != STARTING_DEADLINE}
        return super().apply_async(entry, *args, **options)


def scheduler_of(app: Celery, **options: Any) -> BeatScheduler:
    """Create the beat scheduler for `app`.

    Use the classes that the inventory's `beat_scheduler` selects. By default, use django-celery-beat's
    scheduler if that Django app is installed, or else RedBeat's.
    """
    # As in a worker. Collecting the imported modules at exit would delay the next release's scheduler.
    gc.freeze()
    enter_flask_context()  # Indico's scheduler class reads its configuration there
    # The app's folder is read-only, and each release has its own.
    if file := options.get("schedule_filename"):
        options["schedule_filename"] = str(Path(os.environ.get(STATE_VARIABLE, ""), file))
    # A lazy scheduler only fills beat's banner, before logging is set up, and stores nothing.
    if (host := os.environ.get("CLUSTERKIT_HOST")) and not options.get("lazy"):
        _wait_while_paused(app, host)
    cluster = app.conf.get("clusterkit_cluster_file")
    first, *more = schedulers(cluster.app_scheduler if cluster else "")
    scheduler = _create(app, first, **options)
    if not options.get("lazy"):  # a standby too, or a rolling update would wait for it forever
        others = app_scheduler.add(scheduler, more, **options)
        probes.status.report(probes.READY)
        if cluster:
            schedule_reporter.Reporter(scheduler, *others)
        if path := os.environ.get("CLUSTERKIT_READY_FILE"):
            _report_start(scheduler, Path(path))
    return scheduler


@beat_init.connect  # type: ignore[untyped-decorator]
def _close_after_a_signal(sender: Any, **_: Any) -> None:
    """Make SIGTERM and SIGINT only end beat's loop, which then saves the schedule and closes the connection.

    Celery 5.7 closes the connection inside the signal handler. If the signal arrives while a task is sent,
    that waits forever for py-amqp's write lock.
    """

    def stop(*_: Any) -> None:
        stops.announce()  # or releasing the lock would wait forever for a store that refuses the login
        sender.stop()  # Python ignores SystemExit if the signal arrives during `AsyncResult.__del__`
        confirmed_runs.exit_after_run()

    if threading.current_thread() is threading.main_thread():
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, stop)


def _wait_while_paused(app: Celery, host: str) -> None:
    """Wait while ``host`` has missed a deployment: beat would store and run its old release's schedule."""
    with contextlib.closing(store_client(app.conf.clusterkit_cluster_file, retry_for=RETRY_TIMEOUT)) as store:
        try:
            while paused_queues.read(store, [pauses.of_host(host)]):
                _log.warning("beat: this host has missed a deployment, and waits for the next one")
                time.sleep(_PAUSE_INTERVAL)
        except RedisError as error:  # a schedule in the app's database works without the store
            _log.warning("beat: cannot check whether this host has missed a deployment: %s", error)


def _report_start(scheduler: Any, path: Path) -> None:
    """Write this process's ID to `path`, for the deployment, after the first tick or as a standby."""
    tick, is_ticking = scheduler.tick, threading.Event()

    def report() -> None:
        with contextlib.suppress(OSError):  # the deployment then waits for its timeout
            path.write_text(str(os.getpid()), encoding="ascii")

    def first_tick(*args: Any, **options: Any) -> Any:
        is_ticking.set()
        seconds = tick(*args, **options)
        scheduler.tick = tick
        report()
        return seconds

    def watch_lock() -> None:
        """Report a standby, which RedBeat blocks before the first tick."""
        is_locked = False
        while not (is_ticking.wait(_LOCK_INTERVAL) or confirmed_runs.lock_of(scheduler)):
            if is_locked:  # as of the last round, so the lock's holder is not this process
                report()
                return
            with contextlib.suppress(RedisError):
                is_locked = get_redis(scheduler.app).exists(scheduler.lock_key)

    scheduler.tick = first_tick
    if getattr(scheduler, "lock_key", None):
        threading.Thread(target=watch_lock, name="standby", daemon=True).start()


def _create(app: Celery, name: str, **options: Any) -> BeatScheduler:
    # `Scheduler` replaces RedBeat's own class, whose entries it reads.
    if name and apps.own_scheduler(app, name) is not RedBeatScheduler:
        return app_scheduler.create(app, name, **options)
    if not name and has_django_tables():
        from clusterkit.runtime.scheduler.database_scheduler import DatabaseScheduler  # noqa: PLC0415 - few have Django

        return DatabaseScheduler(app, **options)
    return Scheduler(app, **options)


def _is_custom(given: Any) -> bool:
    """Return whether a schedule has its own class, clock or time zone, which RedBeat cannot store."""
    kind = type(given)
    return (
        kind not in {schedule, crontab, rrule}
        or given.nowfun is not None
        or (kind is crontab and given.tz != given.app.timezone)
    )
