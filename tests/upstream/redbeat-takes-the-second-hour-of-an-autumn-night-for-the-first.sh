#!/bin/sh
# celery-redbeat 2.4.2: in the night in which clocks are put back, an interval schedule pauses for an hour, or is due all the time.
#
# RedBeatSchedulerEntry.due_at adds the time that is left to a local time. Python adds to such a time what a clock shows, not
# what passes: ten minutes after 02:55 CEST become 03:05 CET, which is 70 minutes later. And a time is stored as year, month, ...,
# second and time zone, without `fold`: 02:30 CET, the second of the night, is 02:30 CEST when it is read again, an hour too
# early, so that what just ran is due once more. Times in UTC have neither fault: `timezone` not set, or an entry of one's own
# whose `default_now` returns UTC.
#
# Needs python3 3.10 or later with venv, and no server. Takes 15 s. Exits with 0 while the behaviour is as described.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check celery==5.7.0 celery-redbeat==2.4.2 redis==8.1.0 tzdata
cat >"$folder/reproduce.py" <<'PYTHON'
import importlib.metadata, json, platform, sys
from datetime import datetime, timedelta, timezone
from zoneinfo import ZoneInfo
from celery import Celery
from redbeat import RedBeatSchedulerEntry
from redbeat.decoder import RedBeatJSONDecoder, RedBeatJSONEncoder

print("celery-redbeat", importlib.metadata.version("celery-redbeat"), "celery", importlib.metadata.version("celery"),
      "Python", platform.python_version())
berlin = ZoneInfo("Europe/Berlin")
last = datetime(2026, 10, 25, 0, 55, tzinfo=timezone.utc).astimezone(berlin)

class App(Celery):
    def now(self):
        return last

app = App("app", broker="memory://")
app.conf.update(timezone="Europe/Berlin", redbeat_redis_url="redis://127.0.0.1:1", redbeat_redis_options={})
entry = RedBeatSchedulerEntry("interval", "task", 600, app=app)
entry.last_run_at = last
wait = entry.due_at.astimezone(timezone.utc) - last.astimezone(timezone.utc)
print("an interval of 0:10:00 that ran at", last, "is due after", wait)

second = datetime(2026, 10, 25, 1, 30, tzinfo=timezone.utc).astimezone(berlin)
read = json.loads(json.dumps(second, cls=RedBeatJSONEncoder), cls=RedBeatJSONDecoder)
print("stored", second, "read", read)
early = second.astimezone(timezone.utc) - read.astimezone(timezone.utc)
sys.exit(0 if (wait, early) == (timedelta(minutes=70), timedelta(hours=1)) else "the behaviour has changed")
PYTHON
"$folder/venv/bin/python" "$folder/reproduce.py"
