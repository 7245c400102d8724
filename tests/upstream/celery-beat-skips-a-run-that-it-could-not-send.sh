#!/bin/sh
# Celery 5.7.0: beat records a run although its task could not be sent, and does not send it when the broker is back.
#
# The scheduler advances the entry first, and only logs the error of the publish. A daily task thus misses a day. The broker
# is kombu's file transport, whose folder is missing during the outage.
#
# Seen: (runs recorded, tasks sent): no outage (1, 1); outage (1, 0)
#
# Needs python3 with venv, and no server. Exits with 0 while the behaviour is as described.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check celery==5.7.0 kombu==5.7.0

cat >"$folder/reproduce.py" <<'PYTHON'
import logging, os, sys
from datetime import timedelta
from celery import Celery
from celery.beat import Scheduler

logging.disable()

def run(spool, outage):
    app = Celery("finding", broker="filesystem://")
    app.conf.broker_transport_options = {"data_folder_in": spool, "data_folder_out": spool}
    scheduler = Scheduler(app, lazy=True)
    scheduler.add(name="daily", task="invoice", schedule=timedelta(days=1), last_run_at=app.now() - timedelta(hours=25))
    if outage:
        scheduler.tick()
    os.mkdir(spool)
    for _ in range(3):
        scheduler.tick()
    return scheduler.schedule["daily"].total_run_count, len(os.listdir(spool))

seen = f"(runs recorded, tasks sent): no outage {run('first', False)}; outage {run('second', True)}"
print(seen)
sys.exit(0 if seen == "(runs recorded, tasks sent): no outage (1, 1); outage (1, 0)" else "the behaviour has changed")
PYTHON
cd "$folder"
venv/bin/python reproduce.py
