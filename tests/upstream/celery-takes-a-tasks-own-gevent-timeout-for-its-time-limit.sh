#!/bin/sh
# Celery 5.7.0 with gevent 26.9.0: a task whose own gevent.Timeout expires after 0.1 s is said to have exceeded its limit of
# an hour.
#
# The pool catches every gevent.Timeout without checking that it is the pool's own, so the caller gets the wrong error.
#
# Seen: FAILURE TimeLimitExceeded (3600,)
#
# Needs python3 with venv, and no server. Exits with 0 while the behaviour is as described.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check celery==5.7.0 kombu==5.7.0 gevent==26.9.0

cat >"$folder/reproduce.py" <<'PYTHON'
from gevent import monkey
monkey.patch_all()
import sys
import gevent
from celery import Celery
from celery.contrib.testing.worker import start_worker

app = Celery("finding", broker="memory://", backend="cache+memory://")

@app.task(name="download", time_limit=3600)
def download():
    with gevent.Timeout(0.1):
        gevent.sleep(5)

result = download.delay()
with start_worker(app, pool="gevent", perform_ping_check=False, loglevel="critical"):
    error = result.get(timeout=60, propagate=False)
seen = f"{result.state} {type(error).__name__} {error.args}"
print(seen)
sys.exit(0 if seen == "FAILURE TimeLimitExceeded (3600,)" else "the behaviour has changed")
PYTHON
cd "$folder"
venv/bin/python reproduce.py
