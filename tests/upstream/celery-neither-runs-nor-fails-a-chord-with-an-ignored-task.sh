#!/bin/sh
# Celery 5.7.0: if a header task raises Ignore, the chord's body is neither sent nor marked as failed.
#
# A header task that returns or fails is counted as finished. An ignored task is not, even if it has stored SUCCESS itself.
# The worker goes on with other tasks and reports no error.
#
# Seen, as (header, body): {'return': ('SUCCESS', 'SUCCESS'), 'ignore': ('SUCCESS', 'PENDING')}
#
# Needs python3 with venv, and no server. Exits with 0 while the behaviour is as described.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check celery==5.7.0 kombu==5.7.0

cat >"$folder/reproduce.py" <<'PYTHON'
import sys
from celery import Celery, chord
from celery.contrib.testing.worker import start_worker
from celery.exceptions import Ignore

app = Celery("finding", broker="memory://", backend="cache+memory://")
app.conf.broker_transport_options = {"polling_interval": 0.05}

@app.task(name="step", bind=True)
def step(self, ending="return"):
    if ending == "ignore":
        self.update_state(state="SUCCESS")
        raise Ignore

bodies = {ending: chord([step.si(ending), step.si()], step.si())() for ending in ("return", "ignore")}
with start_worker(app, perform_ping_check=False):
    for _ in ("headers", "bodies"):  # the worker runs one task at a time, in order
        step.delay().get(timeout=60)
seen = {ending: (body.parent[0].state, body.state) for ending, body in bodies.items()}
print(seen)
sys.exit(0 if seen == {"return": ("SUCCESS", "SUCCESS"), "ignore": ("SUCCESS", "PENDING")} else "the behaviour has changed")
PYTHON
"$folder/venv/bin/python" "$folder/reproduce.py"
