#!/bin/sh
# Celery 5.7.0, Redis backend: a frozen chord that has failed fails again when it is reapplied, although its header succeeds.
#
# RedisBackend.set_chord_size treats a reapplied chord as a new run, but keeps the outcomes that the failed run counted.
# Forgetting the results does not remove them. The output is the state of the header task, then of the body.
#
# Seen: first run FAILURE FAILURE; second run SUCCESS FAILURE
#
# Needs micromamba and python3 with venv; it runs its own server. Exits with 0 while the behaviour is as described.
set -eu
folder=$(mktemp -d)
servers=
trap 'for pid in $servers; do { kill "$pid" && wait "$pid"; } 2>/dev/null || true; done; rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check celery==5.7.0 kombu==5.7.0 redis==8.1.0
micromamba create --quiet --yes --prefix "$folder/server" --channel conda-forge valkey-server=9.1.0
server/bin/valkey-server --port 0 --unixsocket "$folder/socket" --save "" >log &
servers=$!
for _ in $(seq 60); do [ -S socket ] || sleep 1; done

cat >reproduce.py <<'PYTHON'
import sys
from pathlib import Path
from celery import Celery, chord
from celery.contrib.testing.worker import start_worker

app = Celery("finding", broker="memory://", backend=f"redis+socket://{Path.cwd()}/socket")
app.conf.broker_transport_options = {"polling_interval": 0.05}

@app.task(name="read")
def read():
    return Path("input").read_text()

@app.task(name="finish")
def finish():
    pass

workflow = chord([read.si()], finish.si())
workflow.freeze()

def run():
    body = workflow.apply_async()
    for _ in ("header", "body"):  # the worker runs one task at a time, in order
        finish.delay().get(timeout=60)
    states = f"{body.parent[0].state} {body.state}"
    body.forget()  # includes the header
    return states

with start_worker(app, perform_ping_check=False, loglevel="critical"):
    first = run()
    Path("input").touch()
    seen = f"first run {first}; second run {run()}"
print(seen)
described = "first run FAILURE FAILURE; second run SUCCESS FAILURE"
sys.exit(0 if seen == described else "the behaviour has changed")
PYTHON
venv/bin/python reproduce.py
