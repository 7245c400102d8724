#!/bin/sh
# Celery 5.7.0, prefork: the soft time limit fails a task that has already returned, if its result is still being stored.
#
# The task returns at once, and would handle SoftTimeLimitExceeded. The exception is raised in the backend instead, where the
# task cannot catch it, and replaces the result. The file backend's first write takes 10 s here, as during a failover.
#
# Seen: FAILURE SoftTimeLimitExceeded
#
# Needs python3 with venv, and no server. Exits with 0 while the behaviour is as described.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check celery==5.7.0 kombu==5.7.0 billiard==4.3.2

cat >"$folder/reproduce.py" <<'PYTHON'
import os, sys, time
from celery import Celery
from celery.backends.filesystem import FilesystemBackend
from celery.contrib.testing.worker import start_worker
from celery.exceptions import SoftTimeLimitExceeded

class SlowOnce(FilesystemBackend):
    delays = iter([10])

    def set(self, key, value):
        if key.startswith(self.task_keyprefix):
            time.sleep(next(self.delays, 0))
        super().set(key, value)

app = Celery("finding", broker="memory://", backend=f"__main__:SlowOnce+file://{os.getcwd()}")

@app.task(name="charge", soft_time_limit=3)
def charge():
    try:
        return "charged"
    except SoftTimeLimitExceeded:
        return "gave up"

result = charge.delay()
with start_worker(app, pool="prefork", perform_ping_check=False, loglevel="critical"):
    outcome = result.get(timeout=60, propagate=False, disable_sync_subtasks=False)
seen = f"{result.state} {type(outcome).__name__}"
print(seen)
sys.exit(0 if seen == "FAILURE SoftTimeLimitExceeded" else "the behaviour has changed")
PYTHON
cd "$folder"
venv/bin/python reproduce.py
