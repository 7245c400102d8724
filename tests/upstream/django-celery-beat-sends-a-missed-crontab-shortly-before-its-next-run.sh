#!/bin/sh
# django-celery-beat 2.9.0: a daily crontab that is three hours overdue is not due until two hours before its next run.
#
# The scheduler loads only crontabs within two hours of the clock, so the task runs twice on the next morning. Here, a 09:00
# task last ran on Monday, and beat is down until Tuesday noon. The script then loads the schedule once per simulated hour.
#
# Seen: due at ['Wed 07:00', 'Wed 09:00']
#
# Needs python3 with venv, and no server. Exits with 0 while the behaviour is as described.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check celery==5.7.0 kombu==5.7.0 django==5.2.20 django-celery-beat==2.9.0 time-machine==2.16.0

cat >reproduce.py <<'PYTHON'
import sys
from datetime import datetime, timedelta, timezone
import django, time_machine
from celery import Celery
from django.conf import settings
from django.core.management import call_command

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
settings.configure(INSTALLED_APPS=["django_celery_beat"], DATABASES={"default": database}, TIME_ZONE="UTC")
django.setup()
call_command("migrate", verbosity=0)
from django_celery_beat.models import CrontabSchedule, PeriodicTask
from django_celery_beat.schedulers import DatabaseScheduler

monday = datetime(2026, 6, 1, 9, 0, 1, tzinfo=timezone.utc)
daily = CrontabSchedule.objects.create(minute="0", hour="9")
PeriodicTask.objects.create(name="report", task="report", crontab=daily, last_run_at=monday)
scheduler = DatabaseScheduler(app=Celery("finding", broker="memory://"), lazy=True)
due = []
for hours in range(27, 51):
    now = monday + timedelta(hours=hours)
    with time_machine.travel(now, tick=False):
        entry = scheduler.all_as_schedule().get("report")
        if entry and entry.is_due().is_due:
            due.append(f"{now:%a %H:%M}")
            next(entry).save()  # records the run
seen = f"due at {due}"
print(seen)
described = "due at ['Wed 07:00', 'Wed 09:00']"
sys.exit(0 if seen == described else "the behaviour has changed")
PYTHON
venv/bin/python reproduce.py
