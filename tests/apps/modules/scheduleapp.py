"""An app with periodic tasks, whose clock is ahead by the seconds in the file `clock`.

$ENTRIES names the entries to add to the usual ones. With $DATABASE, the app uses django-celery-beat. With
$SENTRY_DSN, Sentry monitors the entries.
"""

from __future__ import annotations

import importlib
import os
import threading
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from celery import Celery, Task
from celery.schedules import crontab
from redbeat.schedules import rrule

from clusterkit.runtime.scheduler import confirmed_runs, schedule_reporter

vars(schedule_reporter).update(_MAX_PAUSE=0.5)
vars(confirmed_runs).update(RETRY_INTERVAL=1, STOP_TIMEOUT=int(os.environ["STOP_TIMEOUT"]))
clock = importlib.import_module("time_machine").travel(time.time()).start()


def set_clock(old_offset: float) -> float:
    offset = float(Path("clock").read_text(encoding="ascii"))
    clock.shift(offset - old_offset)
    return offset


def follow_clock(offset: float) -> None:
    while True:
        time.sleep(0.1)
        offset = set_clock(offset)


threading.Thread(target=follow_clock, args=(set_clock(0),), daemon=True).start()
if os.environ.get("SENTRY_DSN"):
    crons = importlib.import_module("sentry_sdk.integrations.celery").CeleryIntegration(
        monitor_beat_tasks=True
    )
    importlib.import_module("sentry_sdk").init(integrations=[crons])
app = Celery("scheduleapp")
app.conf.update(beat_max_loop_interval=0.3, task_ignore_result=True)
NINE = datetime(2040, 6, 1, 9, tzinfo=UTC)
once: dict[str, Any] = {"schedule": rrule("DAILY", dtstart=NINE, count=1)}

if database := os.environ.get("DATABASE"):
    import django
    from django.conf import settings
    from django_celery_beat.clockedschedule import clocked

    options = {"timeout": 60, "transaction_mode": "IMMEDIATE"}
    settings.configure(
        INSTALLED_APPS=["django_celery_beat"],
        TIME_ZONE="UTC",
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": database, "OPTIONS": options}},
    )
    django.setup()
    once = {"schedule": clocked(NINE), "one_off": True}


class Raising(Task):  # type: ignore[type-arg, unused-ignore]
    """Raises an error after it has sent the task of one entry."""

    def apply_async(self, args: Any = None, *more: Any, **options: Any) -> Any:
        result = super().apply_async(args, *more, **options)
        if args == ["raises"]:
            raise ValueError(args)
        return result


@app.task(name="record", base=Raising)  # type: ignore[untyped-decorator, unused-ignore]
def record(name: str) -> None:
    """Do nothing: the tests read the queue."""


ENTRIES: dict[str, dict[str, Any]] = {
    "before": {"schedule": crontab("0", "8", day_of_month="1")},
    "after": {"schedule": crontab("0", "7,11")},
    "crontab": {"schedule": crontab("0", "9")},
    "interval": {"schedule": 2 * 3_600},
    "once": once,
    "raises": once,
    "wrong arguments": once | {"args": []},
    "no queue": once | {"options": {"queue": "missing"}},
    "full queue": once | {"options": {"queue": "cpu"}},
}
app.conf.beat_schedule = {
    name: {"task": "record", "args": [name]} | ENTRIES[name]
    for name in ("before", "after", *os.environ["ENTRIES"].split(","))
}

if __name__ == "__main__":
    importlib.import_module("django.core.management").call_command("migrate", verbosity=0)
