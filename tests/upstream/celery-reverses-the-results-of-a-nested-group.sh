#!/bin/sh
# Celery 5.7.0: a chord's body gets the results of a group inside its header in reverse order.
#
# Results of a group are documented to keep the order of its tasks. `group._freeze_unroll` flattens a nested group with
# `deque.extendleft`, which reverses it. No error is reported.
#
# Seen: [1, 4, 3, 2, 5]
#
# Needs python3 with venv; nothing is installed but in a folder of its own.
# Exits with 0 while the behaviour is as described.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check celery==5.7.0 kombu==5.7.0

cat >"$folder/reproduce.py" <<'PYTHON'
import sys
from celery import Celery, chord, group
from celery.contrib.testing.worker import start_worker

app = Celery("finding", broker="memory://", backend="cache+memory://")
app.conf.broker_transport_options = {"polling_interval": 0.05}

@app.task(name="echo")
def echo(value):
    return value

with start_worker(app, perform_ping_check=False):
    header = [echo.s(1), group(echo.s(2), echo.s(3), echo.s(4)), echo.s(5)]
    seen = chord(header, echo.s()).delay().get(timeout=60)
print(seen)
sys.exit(0 if seen == [1, 4, 3, 2, 5] else "the behaviour has changed")
PYTHON
"$folder/venv/bin/python" "$folder/reproduce.py"
