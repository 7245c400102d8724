"""The scheduler, with a real result store and a fake clock."""

from __future__ import annotations

import itertools
import os
import signal
import subprocess
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import redis
from celery import Celery
from celery.apps.beat import Beat
from celery.beat import Service
from celery.schedules import BaseSchedule, crontab, schedstate, schedule
from redbeat import RedBeatScheduler, RedBeatSchedulerEntry
from redbeat.schedulers import acquire_distributed_beat_lock, get_redis

from clusterkit.runtime.configuration import protect
from clusterkit.runtime.contract.schedule_keys import DUE, PREFIX
from clusterkit.runtime.scheduler import app_scheduler
from clusterkit.runtime.scheduler import scheduler as scheduler_module
from clusterkit.runtime.scheduler.scheduler import Scheduler, scheduler_of
from tests.support.harness import eventually
from tests.support.servers.resultstore import program

MINUTE, HOUR, DAY = timedelta(minutes=1), timedelta(hours=1), timedelta(days=1)


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Return the address of a store."""
    socket = tmp_path_factory.mktemp("store") / "socket"
    process = subprocess.Popen([program(), "--port", "0", "--unixsocket", str(socket), "--save", ""])
    try:
        while not answers(socket):
            assert process.poll() is None
        yield f"unix://{socket}"
    finally:
        process.kill()
        process.wait()


def answers(socket: Path) -> bool:
    with suppress(redis.ConnectionError):
        return bool(redis.Redis(unix_socket_path=str(socket)).ping())
    return False


class App(Celery):
    """An app with a fake clock. Its tasks run eagerly and record the time."""

    time: datetime
    ran: dict[str, list[datetime]]

    def now(self) -> datetime:
        return self.time.astimezone(self.timezone)


@pytest.fixture
def app(server: str) -> App:
    """Return an app in Berlin whose store is empty."""
    redis.Redis.from_url(server).flushall()
    made = App("unit", broker="memory://", set_as_current=False)
    made.conf.update(
        timezone="Europe/Berlin", redbeat_redis_url=server, redbeat_redis_options={}, task_always_eager=True
    )
    made.ran = defaultdict(list)
    protect(made)

    @made.task(name="record", shared=False)
    def record(name: str) -> None:
        made.ran[name].append(made.time)

    return made


def plan(app: App, **schedules: Any) -> None:
    """Set the app's schedule. A value that is not a dict is the entry's `schedule`."""
    app.conf.beat_schedule = {
        name: {
            "task": "record",
            "args": [name],
            **(given if isinstance(given, dict) else {"schedule": given}),
        }
        for name, given in schedules.items()
    }


def run(app: App, until: datetime, kind: type[RedBeatScheduler] = Scheduler) -> None:
    """Run a new scheduler until the given time."""
    scheduler = kind(app=app, max_interval=300)
    acquire_distributed_beat_lock(sender=SimpleNamespace(scheduler=scheduler))
    while app.time < until:
        app.time += timedelta(seconds=max(scheduler.tick(), 0) + 0.01)
    scheduler.close()


def gaps(times: list[datetime]) -> set[int]:
    """Seconds from each run to the next; redbeat plans whole seconds, and may be one late."""
    return {
        10 * round((later - earlier) / timedelta(seconds=10)) for earlier, later in itertools.pairwise(times)
    }


@pytest.mark.parametrize(
    ("zone", "evening", "daily"),
    [
        ("Europe/Berlin", datetime(2026, 10, 24, 20, 5, tzinfo=UTC), "2026-10-25 02:30 +0200"),
        ("Europe/Berlin", datetime(2026, 3, 28, 20, 5, tzinfo=UTC), "2026-03-29 03:30 +0200"),
        ("Australia/Lord_Howe", datetime(2026, 4, 4, 8, 5, tzinfo=UTC), "2026-04-05 02:30 +1030"),
        ("UTC", datetime(2026, 10, 24, 20, 5, tzinfo=UTC), "2026-10-25 02:30 +0000"),
    ],
)
def test_a_daylight_saving_change_skips_and_repeats_nothing(
    app: App, zone: str, evening: datetime, daily: str
) -> None:
    app.conf.timezone = zone
    app.time = evening
    plan(app, interval=600, quarters=crontab("*/15"), daily=crontab("30", "2"))
    run(app, app.time + 14 * HOUR)
    assert gaps(app.ran["interval"]) == {600}
    assert len(app.ran["interval"]) == 14 * 6 - 1, "each run is a little late, and the last one too late"
    assert gaps(app.ran["quarters"]) == {900}
    assert len(app.ran["quarters"]) == 14 * 4
    assert [f"{time.astimezone(app.timezone):%Y-%m-%d %H:%M %z}" for time in app.ran["daily"]] == [daily]


def test_entries_stored_by_stock_redbeat_keep_running(app: App) -> None:
    app.time = datetime(2026, 10, 24, 23, 50, tzinfo=UTC)
    plan(app, quarters=crontab("*/15"))
    run(app, app.time + 40 * MINUTE, RedBeatScheduler)
    args = ["added"]
    RedBeatSchedulerEntry("added", "record", schedule(600, app=app), args=args, app=app).save()
    run(app, app.time + 3 * HOUR)
    assert gaps(app.ran["quarters"]) == {900}
    assert gaps(app.ran["added"]) == {600}


def test_a_naive_datetime_in_an_entrys_arguments_stays_naive(app: App) -> None:
    app.time = datetime(2026, 6, 1, tzinfo=UTC)
    naive = app.time.replace(tzinfo=None)
    plan(app, first={"schedule": 600, "args": [naive]}, second={"schedule": 600, "args": ["planned"]})
    run(app, app.time + HOUR)
    assert set(app.ran) == {naive, "planned"}
    edited = RedBeatSchedulerEntry.from_key("clusterkit:redbeat:second", app=app)
    edited.args = ["edited"]
    assert Scheduler.Entry.from_key(edited.save().key, app=app).args == ["edited"]


class Never(schedule):
    """An interval subclass that is never due."""

    checks = 0

    def is_due(self, last_run_at: datetime) -> schedstate:
        self.checks += 1
        assert last_run_at.tzinfo
        return schedstate(is_due=False, next=600)


class EachHalfHour(BaseSchedule):
    """A schedule with only the methods that Celery's own scheduler calls."""

    def is_due(self, last_run_at: datetime) -> schedstate:
        wait = (last_run_at + HOUR / 2 - self.now()).total_seconds()
        return schedstate(wait <= 0, 1800 if wait <= 0 else wait)


class Broken(BaseSchedule):
    """A schedule that raises."""

    def is_due(self, last_run_at: datetime) -> schedstate:
        raise NotImplementedError


def test_custom_schedules_decide_when_they_are_due(app: App) -> None:
    app.time = datetime(2026, 6, 1, 12, 5, tzinfo=UTC)
    never = Never(60)
    elsewhere = crontab("0", "*/6")
    elsewhere.tz = UTC
    plan(app, broken=Broken(), never=never, half=EachHalfHour(), elsewhere=elsewhere, usual=600)
    for _ in range(2):  # the second scheduler loads them from the store
        run(app, app.time + 6 * HOUR)
    assert never.checks > 70
    assert "never" not in app.ran
    assert gaps(app.ran["half"]) == {1800}
    assert [time.hour for time in app.ran["elsewhere"]] == [18, 0]
    assert gaps(app.ran["usual"]) == {600}
    # A standby scheduler of the previous release sees only the stored schedule.
    plan(app, usual=600)
    app.ran.clear()
    stored = RedBeatSchedulerEntry.from_key("clusterkit:redbeat:half", app=app)
    assert not stored.is_due().is_due


def test_after_an_outage_each_entry_runs_once_unless_past_its_deadline(app: App) -> None:
    def late(when: Any, seconds: float) -> dict[str, Any]:
        return {"schedule": when, "options": {"starting_deadline": seconds}}

    app.time = datetime(2026, 6, 1, 1, 50, tzinfo=UTC)
    hourly = crontab("0")
    plan(
        app,
        interval=3600,
        hourly=hourly,
        interval_at_once=late(3600, 600),
        hourly_at_once=late(hourly, 600),
        interval_late=late(3600, 1800),
        hourly_late=late(hourly, 1800),
    )
    run(app, app.time + 65 * MINUTE)  # until 2:55
    assert {name: len(times) for name, times in app.ran.items()} == dict.fromkeys(app.conf.beat_schedule, 1)
    app.ran.clear()
    app.time = back = datetime(
        2026, 6, 1, 6, 15, tzinfo=UTC
    )  # 15 min after the crontabs, 25 min after the intervals
    run(app, back + 10 * MINUTE)
    assert {name for name, times in app.ran.items() if times[0] - back < MINUTE} == {
        "interval",
        "hourly",
        "interval_late",
        "hourly_late",
    }
    run(app, back + 55 * MINUTE)
    assert [f"{time:%H:%M}" for time in app.ran["interval_at_once"]] == ["06:50"]
    assert [f"{time:%H:%M}" for time in app.ran["hourly_at_once"]] == ["07:00"]
    assert [f"{time:%H:%M}" for time in app.ran["hourly"]] == ["06:15", "07:00"]


def deploy(app: App, kind: str, folder: Path, rule: Any, at: str, until: str) -> None:  # noqa: PLR0913, PLR0917
    """Run a scheduler with the entry ``rule``. The times are a day of June and a local time: `1 10:02:25`."""
    app.time, end = (
        datetime.fromisoformat(f"2026-06-0{moment}").replace(tzinfo=app.timezone) for moment in (at, until)
    )
    plan(app, entry=rule)
    app.conf.beat_max_loop_interval, app.conf.redbeat_lock_timeout = 3_600, 3_600
    app.set_current()  # for the entries that Celery's scheduler reads from its file
    get_redis(app)
    options = {"schedule_filename": str(folder / "schedule")}
    scheduler = app_scheduler.create(app, kind, **options) if kind else Scheduler(app=app)
    acquire_distributed_beat_lock(sender=SimpleNamespace(scheduler=scheduler))
    while app.time < end:
        app.time += timedelta(seconds=max(scheduler.tick(), 0) + 0.01)
    scheduler.close()


def daily(time: str) -> crontab:
    return crontab(*reversed(time.split(":")))


@pytest.mark.parametrize("kind", ["", "redbeat:RedBeatScheduler", "celery.beat:PersistentScheduler"])
@pytest.mark.parametrize(
    ("old", "new", "stopped", "deployed", "runs"),
    [
        ("10:01", "10:02", "2 10:01:30", "2 10:02:25", ["2 10:01", "3 10:02"]),
        ("10:01", "10:02", "2 10:01:30", "3 09:00:00", ["2 10:01", "3 10:02"]),
        ("08:00", "21:00", "2 08:00:30", "2 22:00:00", ["2 08:00", "3 21:00"]),
        ("23:59", "00:01", "2 23:59:30", "3 00:02:00", ["2 23:59"]),
        # The day's run is not skipped.
        ("10:05", "10:02", "2 10:05:30", "3 10:03:00", ["2 10:05", "3 10:03"]),
        # Nor is the run that an outage has missed, with or without a change.
        ("10:01", "10:02", "2 10:01:30", "3 12:00:00", ["2 10:01", "3 12:00"]),
        ("10:01", "10:01", "2 10:01:30", "3 12:00:00", ["2 10:01", "3 12:00"]),
        # A time that is still to come is kept.
        ("10:01", "10,14:01", "2 10:01:30", "2 12:00:00", ["2 10:01", "2 14:01", "3 10:01", "3 14:01"]),
    ],
)
def test_moving_an_entry_neither_repeats_nor_skips_a_run(  # noqa: PLR0913, PLR0917
    app: App, tmp_path: Path, kind: str, old: str, new: str, stopped: str, deployed: str, runs: list[str]
) -> None:
    deploy(app, kind, tmp_path, daily(old), "2 07:00:00", stopped)
    deploy(app, kind, tmp_path, daily(new), deployed, "3 23:00:00")
    assert [f"{time.day} {time:%H:%M}" for time in app.ran["entry"]] == runs


def test_an_app_that_names_redbeat_gets_the_scheduler_with_utc_entries(app: App) -> None:
    assert (
        type(scheduler_module._create(app, "redbeat:RedBeatScheduler", lazy=True))
        is scheduler_module.Scheduler
    )


@pytest.mark.parametrize("change", ["the app's time zone", "a crontab with a clock", "an interval"])
def test_other_changes_of_a_schedule_repeat_no_run(app: App, tmp_path: Path, change: str) -> None:
    old, new = daily("10:01"), daily("10:02")
    if change == "a crontab with a clock":
        old, new = (crontab(minute, "10", nowfun=app.now) for minute in "12")
    first = ("1 10:01:00", 86_400) if change == "an interval" else ("2 07:00:00", old)
    deploy(app, "", tmp_path, first[1], first[0], "2 10:01:30")
    if change == "the app's time zone":
        app.timezone, new = UTC, daily("10:01")
    deploy(app, "", tmp_path, new, "2 10:02:25", "3 23:00:00")
    assert [time.day for time in app.ran["entry"]] == [2, 3]


DJANGO = """
import datetime, sys, django, django.conf, django.core.management
from celery import Celery, schedules

django.conf.settings.configure(
    INSTALLED_APPS=["django_celery_beat"],
    TIME_ZONE="UTC",
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}},
)
django.setup()
django.core.management.call_command("migrate", verbosity=0)
from django_celery_beat.models import IntervalSchedule, PeriodicTask
from redbeat.schedulers import acquire_distributed_beat_lock, get_redis
from clusterkit.runtime.contract.schedule_keys import DUE, PREFIX
from clusterkit.runtime.scheduler import app_scheduler, database_scheduler

app = Celery("shop", broker="memory://")
app.conf.update(redbeat_redis_url=sys.argv[1], redbeat_redis_options={}, result_expires=None)
app.conf.update(beat_max_loop_interval=5, redbeat_lock_timeout=300, task_always_eager=True)
rows, ran = PeriodicTask.objects, []

@app.task(name="work")
def work(): ran.append(1)

def add_in_admin(name):
    hourly = IntervalSchedule.objects.create(every=1, period="hours")
    rows.create(name=name, task="work", interval=hourly)

def release(own, **rules):
    app.conf.beat_schedule = {name: {"task": "work", "schedule": rule} for name, rule in rules.items()}
    if own:
        scheduler = app_scheduler.create(app, "django_celery_beat.schedulers:DatabaseScheduler")
    else:
        scheduler = database_scheduler.DatabaseScheduler(app)
    acquire_distributed_beat_lock(sender=type("Service", (), {"scheduler": scheduler}))
    scheduler.tick(), scheduler.tick(), scheduler.close()
    return sorted(rows.values_list("name", flat=True))

def minutes_ago(number):
    return datetime.datetime.now(datetime.UTC) - datetime.timedelta(minutes=number)

for own in (False, True):
    get_redis(app).flushall(), rows.all().delete()
    add_in_admin("admin"), add_in_admin("both"), add_in_admin("older")
    assert release(own, older=3_600) == ["admin", "both", "older"]
    assert release(own, older=3_600, new=3_600, both=3_600) == ["admin", "both", "new", "older"]
    assert release(own, older=3_600) == ["admin", "both", "older"], "a rollback"
    add_in_admin("new")
    assert release(own) == ["admin", "both", "new"], "a removal"

    old, new = minutes_ago(3), minutes_ago(2)
    release(own, daily=schedules.crontab(old.minute, old.hour))
    rows.filter(name="daily").update(last_run_at=old, total_run_count=1)
    release(own, daily=schedules.crontab(new.minute, new.hour))
    assert not ran, "it was moved"
    rows.filter(name="daily").update(last_run_at=minutes_ago(24 * 60))
    release(own, daily=schedules.crontab(new.minute, new.hour))
    assert ran.pop(), "it was missed"
"""


def test_django_celery_beat_follows_the_release_and_keeps_the_admins_entries(
    server: str, tmp_path: Path
) -> None:
    packages = ["django-celery-beat", "django-timezone-field", "python-crontab", "cron-descriptor"]
    install = [
        "pip",
        "install",
        "--quiet",
        "--no-compile",
        "--no-deps",
        "--no-compile",
        "--target",
        str(tmp_path),
        *packages,
    ]
    subprocess.run([sys.executable, "-m", *install], check=True)
    subprocess.run([sys.executable, "-B", "-c", DJANGO, server], cwd=tmp_path, check=True)


def run_with(scheduler: Scheduler, app: App, duration: timedelta) -> None:
    until = app.time + duration
    while app.time < until:
        app.time += timedelta(seconds=min(max(scheduler.tick(), 0), 5) + 0.01)


def started(app: App) -> Scheduler:
    scheduler = Scheduler(app=app, max_interval=5)
    acquire_distributed_beat_lock(sender=SimpleNamespace(scheduler=scheduler))
    return scheduler


EVERY_MINUTE = {"interval": 60, "crontab": crontab()}


@pytest.mark.parametrize("then", ["continues", "restarts", "fails over"])
def test_the_schedule_recovers_after_the_clock_was_a_day_ahead(app: App, then: str) -> None:
    app.time = datetime(2026, 6, 1, 12, 0, 30, tzinfo=UTC)
    plan(app, **EVERY_MINUTE, own=EachHalfHour(), daily=crontab("30", "14"))
    RedBeatSchedulerEntry("added", "record", schedule(60, app=app), args=["added"], app=app).save()
    scheduler, standby = started(app), Scheduler(app=app, max_interval=5)
    run_with(scheduler, app, MINUTE)
    app.time += DAY
    run_with(scheduler, app, 2 * MINUTE)
    app.time -= DAY
    app.ran.clear()
    if then != "continues":
        scheduler.close()
        scheduler = standby if then == "fails over" else Scheduler(app=app, max_interval=5)
        acquire_distributed_beat_lock(sender=SimpleNamespace(scheduler=scheduler))
    run_with(scheduler, app, 31 * MINUTE)
    scheduler.close()
    assert {name: gaps(app.ran[name]) for name in (*EVERY_MINUTE, "added")} == {
        "interval": {60},
        "crontab": {60},
        "added": {60},
    }
    assert (len(app.ran["own"]), len(app.ran["daily"])) == (1, 1)


def test_a_standby_whose_clock_is_ahead_does_not_postpone_the_schedule(app: App) -> None:
    app.time = datetime(2026, 6, 1, 12, 0, 30, tzinfo=UTC)
    plan(app, **EVERY_MINUTE)
    scheduler = started(app)
    app.time += DAY
    plan(app, **EVERY_MINUTE, new=60)
    Scheduler(app=app)  # stores the app's schedule before it waits for the lock
    app.time -= DAY
    run_with(scheduler, app, 5 * MINUTE)
    scheduler.close()
    assert app.ran.keys() == {*EVERY_MINUTE, "new"}


def test_a_small_clock_correction_repeats_nothing_and_a_postponed_entry_stays_postponed(app: App) -> None:
    app.time = datetime(2026, 6, 1, 11, 59, 50, tzinfo=UTC)
    plan(app, hourly=crontab("0"))
    postponed = RedBeatSchedulerEntry(
        "postponed", "record", schedule(60, app=app), args=["postponed"], app=app
    )
    postponed.save().reschedule(app.time + DAY)
    scheduler = started(app)
    run_with(scheduler, app, MINUTE / 3)
    app.time -= MINUTE / 2
    run_with(scheduler, app, 3 * MINUTE)
    scheduler.close()
    assert {name: len(times) for name, times in app.ran.items()} == {"hourly": 1}


def test_reports_readiness_only_after_a_successful_tick(
    app: App, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    app.time, ready = datetime(2026, 1, 1, tzinfo=UTC), tmp_path / "ready"
    monkeypatch.setenv("CLUSTERKIT_READY_FILE", str(ready))
    scheduler = scheduler_of(app, max_interval=300)
    acquire_distributed_beat_lock(sender=SimpleNamespace(scheduler=scheduler))
    scheduler.lock.release()
    with pytest.raises(redis.exceptions.LockError):
        scheduler.tick()
    assert not ready.exists()
    scheduler.lock.acquire()
    scheduler.tick()
    assert ready.read_text() == str(os.getpid())
    ready.unlink()
    scheduler_of(app, max_interval=300)
    eventually(ready.exists, what="a standby, which never ticks, reports too")


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("in_finalizer", [False, True])
def test_a_signal_during_a_tick_closes_the_scheduler_only_after_the_tick_has_unwound(
    app: App, *, in_finalizer: bool
) -> None:
    calls: list[str] = []

    class Result:
        def __del__(self) -> None:
            signal.raise_signal(signal.SIGTERM)

    class Interrupted(Scheduler):
        def tick(self, *_: Any, **__: Any) -> float:
            assert not calls, "beat has ignored the signal"
            try:
                if in_finalizer:
                    Result()
                else:
                    signal.raise_signal(signal.SIGTERM)
            finally:
                calls.append("unwound")
            return 0

        def close(self) -> None:
            calls.append("closed")

    app.time = datetime.now(UTC)
    service = Service(app, scheduler_cls=Interrupted)
    handlers = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)}
    try:
        Beat(app=app).install_sync_handler(service)
        service.start()
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
    assert calls == ["unwound", "closed"]


def ticking(app: App) -> Callable[[timedelta], None]:
    """Start a scheduler, and return a function that runs it for a given time."""
    scheduler = Scheduler(app=app, max_interval=30)
    acquire_distributed_beat_lock(sender=SimpleNamespace(scheduler=scheduler))

    def run_for(span: timedelta) -> None:
        until = app.time + span
        while app.time < until:
            app.time += timedelta(seconds=max(scheduler.tick(), 0) + 0.01)

    return run_for


@pytest.mark.parametrize("lost", ["record", "due time", "both"])
def test_restores_a_vanished_entry_without_skipping_or_repeating_a_run(app: App, lost: str) -> None:
    app.time = datetime(2027, 1, 4, 8, 0, 10, tzinfo=UTC)
    plan(app, report=crontab(minute="*/10"), poll=schedule(10 * MINUTE))
    run_for, store = ticking(app), get_redis(app)
    for minutes in (10.1, 9.5):  # just after a run, and just before the next
        run_for(minutes * MINUTE)
        for key in (f"{PREFIX}report", f"{PREFIX}poll"):
            if lost != "due time":
                store.delete(key)
            if lost != "record":
                store.zrem(DUE, key)
    run_for(15 * MINUTE)
    assert {name: [time.minute // 10 for time in times] for name, times in app.ran.items()} == {
        "report": [1, 2, 3],
        "poll": [1, 2, 3],
    }


def test_does_not_restore_an_entry_that_the_next_release_has_removed(app: App) -> None:
    app.time = datetime(2027, 1, 4, 8, tzinfo=UTC)
    plan(app, old=schedule(MINUTE))
    run_for, own = ticking(app), app.conf.beat_schedule
    run_for(MINUTE / 2)
    plan(app)
    Scheduler(app=app)  # a standby
    app.conf.beat_schedule = own
    run_for(5 * MINUTE)
    assert (app.ran, get_redis(app).exists(f"{PREFIX}old")) == ({}, 0)
