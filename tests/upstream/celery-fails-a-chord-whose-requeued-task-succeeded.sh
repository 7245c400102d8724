#!/bin/sh
# Celery 5.7.0, Redis backend: a chord fails although all its header tasks succeed, if one was requeued at its time limit.
#
# With acks_on_timeout=False, the worker requeues the task, but also counts a failure for the chord. The chord keeps only
# the first outcome of each task, so it disregards the rerun's success, even while another header task is still running.
#
# Seen: header ['SUCCESS', 'SUCCESS']; body ChordError
#
# Needs micromamba and python3 with venv; it runs its own server. Exits with 0 while the behaviour is as described.
set -eu
folder=$(mktemp -d)
servers=
trap 'for pid in $servers; do { kill "$pid" && wait "$pid"; } 2>/dev/null || true; done; rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check celery==5.7.0 kombu==5.7.0 billiard==4.3.2 redis==8.1.0
micromamba create --quiet --yes --prefix "$folder/server" --channel conda-forge valkey-server=9.1.0
server/bin/valkey-server --port 0 --unixsocket "$folder/socket" --save "" >log &
servers=$!
for _ in $(seq 60); do [ -S socket ] || sleep 1; done

cat >reproduce.py <<'PYTHON'
import multiprocessing, sys, time
from pathlib import Path
from celery import Celery, chord, signals
from celery.contrib.testing.worker import start_worker

app = Celery("finding", broker="memory://", backend=f"redis+socket://{Path.cwd()}/socket")
app.conf.broker_transport_options = {"polling_interval": 0.05}
attempted, downloaded = Path("attempted"), multiprocessing.Event()

@app.task(name="download", time_limit=5, acks_late=True, acks_on_timeout=False)
def download():
    if not attempted.exists():
        attempted.touch()
        time.sleep(30)

@signals.task_success.connect
def on_success(**details):
    downloaded.set()

@app.task(name="follow")
def follow():
    assert downloaded.wait(60)

with start_worker(app, pool="prefork", concurrency=2, perform_ping_check=False, loglevel="critical", shutdown_timeout=60):
    body = chord([download.si(), follow.si()], follow.si())()
    outcome = body.get(timeout=90, propagate=False)
header = [app.backend.get_task_meta(task.id, cache=False)["status"] for task in body.parent]
seen = f"header {header}; body {type(outcome).__name__}"
print(seen)
described = "header ['SUCCESS', 'SUCCESS']; body ChordError"
sys.exit(0 if seen == described else "the behaviour has changed")
PYTHON
venv/bin/python reproduce.py
