#!/bin/sh
# Celery 5.7.0, Redis backend: if the last header task is interrupted while it sends the chord's body, the chord is marked
# as done. The task's next delivery succeeds, sends nothing and logs no error.
#
# A prefork worker interrupts its tasks with SystemExit when it cancels them after a lost broker connection. Here, the
# publish raises that exception once, and the task's part is then counted again, as its redelivery would do.
#
# Seen: attempts to send the body: 1; messages in its queue: 0
#
# Needs micromamba and python3 with venv; it runs its own server. Exits with 0 while the behaviour is as described.
set -eu
folder=$(mktemp -d)
servers=
trap 'for pid in $servers; do { kill "$pid" && wait "$pid"; } 2>/dev/null || true; done; rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check celery==5.7.0 kombu==5.7.0 redis==6.4.0
micromamba create --quiet --yes --prefix "$folder/server" --channel conda-forge valkey-server=9.1.0
server/bin/valkey-server --port 0 --unixsocket "$folder/socket" --save "" >log &
servers=$!
for _ in $(seq 60); do [ -S socket ] || sleep 1; done

cat >reproduce.py <<'PYTHON'
import contextlib, sys
from pathlib import Path
from celery import Celery, chord, signals
from celery.app.task import Context

app = Celery("finding", broker="memory://", backend=f"redis+socket://{Path.cwd()}/socket")
attempts = []

@signals.before_task_publish.connect(sender="body")
def cancel_once(**_):
    attempts.append(1)
    if len(attempts) == 1:
        raise SystemExit

chord([app.signature("part")], app=app)(app.signature("body"))
with app.connection() as connection, connection.SimpleQueue("celery", no_ack=True) as queue:
    part = queue.get_nowait()
    request = Context(part.headers, **part.payload[2])
    for delivery in ("cancelled", "redelivered"):
        with contextlib.suppress(SystemExit):
            app.backend.mark_as_done(request.id, 1, request)
    seen = f"attempts to send the body: {len(attempts)}; messages in its queue: {queue.qsize()}"
print(seen)
described = "attempts to send the body: 1; messages in its queue: 0"
sys.exit(0 if seen == described else "the behaviour has changed")
PYTHON
venv/bin/python reproduce.py
