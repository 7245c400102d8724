#!/bin/sh
# Celery 5.7.0: a call that reuses a task ID keeps the state of the earlier call, if that call expired or succeeded.
#
# A worker adds an expired message's ID to its revoked IDs, so it discards the second call, which has no expiry. And the
# backend never overwrites SUCCESS, so a second call that raises still shows the first call's result.
#
# Seen: ran [1, 0]; after an expiry REVOKED; after a success SUCCESS
#
# Needs python3 with venv, and no server. Exits with 0 while the behaviour is as described.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check celery==5.7.0 kombu==5.7.0

cat >"$folder/reproduce.py" <<'PYTHON'
import sys, time
from celery import Celery
from celery.contrib.testing.worker import start_worker

app = Celery("finding", broker="memory://", backend="cache+memory://")
app.conf.broker_transport_options = {"polling_interval": 0.05}
ran = []

@app.task(name="invert", throws=(ZeroDivisionError,))
def invert(number):
    ran.append(number)
    return 1 / number

@app.task(name="last")
def last():
    pass

invert.apply_async([2], task_id="expired", expires=1)
time.sleep(2)
after_expiry = invert.apply_async([3], task_id="expired")
invert.apply_async([1], task_id="succeeded")
after_success = invert.apply_async([0], task_id="succeeded")
with start_worker(app, perform_ping_check=False):
    last.delay().get(timeout=60)  # the worker runs one task at a time, in order
print(f"ran {ran}; after an expiry {after_expiry.state}; after a success {after_success.state}")
sys.exit(0 if (ran, after_expiry.state, after_success.state) == ([1, 0], "REVOKED", "SUCCESS") else "the behaviour has changed")
PYTHON
"$folder/venv/bin/python" "$folder/reproduce.py"
