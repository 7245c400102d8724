#!/bin/sh
# Celery 5.7.0: in a chain of three groups, each task of the third runs once for every task of the second.
#
# The third group should run once, with the list of the second group's results. Instead, each task of the second group
# starts it with its own result. No error is reported.
#
# Seen: {'a0': 1, 'a1': 1, 'b0': 1, 'b1': 1, 'b2': 1, 'c0': 3, 'c1': 3}
#
# Needs python3 with venv; nothing is installed but in a folder of its own.
# Exits with 0 while the behaviour is as described.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check celery==5.7.0 kombu==5.7.0

cat >"$folder/reproduce.py" <<'PYTHON'
import collections, sys, time
from celery import Celery, chain, group
from celery.contrib.testing.worker import start_worker

app = Celery("finding", broker="memory://", backend="cache+memory://")
app.conf.broker_transport_options = {"polling_interval": 0.05}
runs = collections.Counter()

@app.task(name="step")
def step(name):
    runs[name] += 1

def steps(letter, count):
    return group([step.si(f"{letter}{number}") for number in range(count)])

with start_worker(app, perform_ping_check=False):
    chain(steps("a", 2), steps("b", 3), steps("c", 2)).delay()
    time.sleep(10)
print(dict(runs))
sys.exit(0 if runs["c0"] == runs["c1"] == 3 else "the behaviour has changed")
PYTHON
"$folder/venv/bin/python" "$folder/reproduce.py"
