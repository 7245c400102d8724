#!/bin/sh
# Celery 5.7.0, prefork: a task that exceeds its hard time limit has its error callback called twice.
#
# The pool reports the limit to both Request.on_failure and Request.on_timeout, and each marks the task as failed.
# For comparison, a task that raises ValueError has its callback called once.
#
# Seen: callbacks ['ValueError', 'TimeLimitExceeded', 'TimeLimitExceeded']
#
# Needs python3 with venv, and no server. Exits with 0 while the behaviour is as described.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check celery==5.7.0 kombu==5.7.0 billiard==4.3.2

cat >reproduce.py <<'PYTHON'
import sys, time
from pathlib import Path
from celery import Celery
from celery.contrib.testing.worker import start_worker

app = Celery("finding", broker="memory://", backend=f"file://{Path.cwd()}")
app.conf.broker_transport_options = {"polling_interval": 0.05}

@app.task(name="pause")
def pause(seconds):
    time.sleep(seconds)

@app.task(name="record")
def record(request, error, traceback):
    with open("callbacks", "a") as log:
        print(type(getattr(error, "exc", error)).__name__, file=log)  # billiard may wrap the error

with start_worker(app, pool="prefork", perform_ping_check=False, loglevel="critical", shutdown_timeout=60):
    pause.apply_async([-1], link_error=record.s())
    pause.apply_async([30], link_error=record.s(), time_limit=1).get(timeout=60, propagate=False)
    pause.delay(0).get(timeout=60)  # the pool has replaced its only process
seen = f"callbacks {Path('callbacks').read_text().split()}"
print(seen)
described = "callbacks ['ValueError', 'TimeLimitExceeded', 'TimeLimitExceeded']"
sys.exit(0 if seen == described else "the behaviour has changed")
PYTHON
venv/bin/python reproduce.py
