#!/bin/sh
# Celery 5.6.3: an interval schedule is off by an hour when daylight saving time starts or ends. Celery 5.7.0 has the fix.
#
# Celery's own schedule class adds the interval to the local time of the last run. Here a task runs every 120 minutes in
# New York, and has just run at 01:30.
#
# Seen, minutes until the next run: {'2027-03-14': 60, '2027-06-01': 120, '2027-11-07': 180}
#
# Needs python3 with venv, and no server. Exits with 0 while the behaviour is as described.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check celery==5.6.3 kombu==5.7.0

cat >"$folder/reproduce.py" <<'PYTHON'
import sys
from datetime import datetime, timedelta
from celery import Celery
from celery.schedules import schedule

app = Celery("finding")
app.conf.timezone = "America/New_York"

def minutes_left(day):
    now = datetime.fromisoformat(f"{day}T01:30").replace(tzinfo=app.timezone)
    return round(schedule(timedelta(minutes=120), nowfun=lambda: now, app=app).is_due(now).next / 60)

seen = {day: minutes_left(day) for day in ("2027-03-14", "2027-06-01", "2027-11-07")}
print(seen)
sys.exit(0 if list(seen.values()) == [60, 120, 180] else "the behaviour has changed")
PYTHON
"$folder/venv/bin/python" "$folder/reproduce.py"
