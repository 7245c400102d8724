#!/bin/sh
# Celery 5.6.3, Redis backend: a header task that runs twice, with different results, counts as two tasks of its chord.
#
# The body gets both results of that task, and none of the other header task. The script publishes the first message twice,
# as a producer does when it retries after a lost confirm. Celery 5.7.0 counts the task once.
#
# Seen: the body got ['a1', 'a2']
#
# Needs micromamba and python3 with venv; it runs its own server. Exits with 0 while the behaviour is as described.
set -eu
folder=$(mktemp -d)
servers=
trap 'for pid in $servers; do { kill "$pid" && wait "$pid"; } 2>/dev/null || true; done; rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check celery==5.6.3 kombu==5.6.2 redis==6.4.0
micromamba create --quiet --yes --prefix "$folder/server" --channel conda-forge valkey-server=9.1.0
server/bin/valkey-server --port 0 --unixsocket "$folder/socket" --save "" >log &
servers=$!
for _ in $(seq 60); do [ -S socket ] || sleep 1; done

cat >reproduce.py <<'PYTHON'
import itertools, sys
from pathlib import Path
from celery import Celery, chord
from celery.contrib.testing.worker import start_worker

app = Celery("finding", broker="memory://", backend=f"redis+socket://{Path.cwd()}/socket")
app.conf.broker_transport_options = {"polling_interval": 0.05}
runs = itertools.count(1)

@app.task(name="number")
def number(letter):
    return f"{letter}{next(runs)}"

@app.task(name="collect")
def collect(values):
    return values

body = chord([number.s("a"), number.s("b")], collect.s())()
with app.connection() as connection, connection.SimpleQueue("celery", no_ack=True) as queue:
    first, second = queue.get_nowait(), queue.get_nowait()
    for message in (first, first, second):
        queue.put(message.payload, headers=message.headers)
with start_worker(app, perform_ping_check=False):
    seen = f"the body got {body.get(timeout=60)}"
print(seen)
described = "the body got ['a1', 'a2']"
sys.exit(0 if seen == described else "the behaviour has changed")
PYTHON
venv/bin/python reproduce.py
