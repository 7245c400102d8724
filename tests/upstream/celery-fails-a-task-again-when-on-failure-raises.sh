#!/bin/sh
# Celery 5.7.0: if a task's on_failure raises, that error replaces the task's own, and the error callback is called twice.
#
# The task runs once. Its ValueError is stored and passed to the callback. The worker then treats the handler's
# ConnectionError as a second failure of the task.
#
# Seen: stored ConnectionError; callbacks ['ValueError', 'ConnectionError']
#
# Needs python3 with venv, and no server. Exits with 0 while the behaviour is as described.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check celery==5.7.0 kombu==5.7.0

cat >"$folder/reproduce.py" <<'PYTHON'
import sys
from celery import Celery, Task
from celery.contrib.testing.worker import start_worker

app = Celery("finding", broker="memory://", backend="cache+memory://")
app.conf.broker_transport_options = {"polling_interval": 0.05}
callbacks = []

class Alerting(Task):
    def on_failure(self, *details):
        raise ConnectionError("the mail server is down")

@app.task(name="parse", base=Alerting)
def parse(text):
    return int(text)

@app.task(name="record")
def record(request, error, traceback):
    callbacks.append(type(error).__name__)

result = parse.apply_async(["ten"], link_error=record.s())
with start_worker(app, perform_ping_check=False, loglevel="critical"):
    parse.delay("10").get(timeout=60)  # the worker runs one task at a time, in order
stored = type(result.result).__name__
print(f"stored {stored}; callbacks {callbacks}")
sys.exit(0 if (stored, callbacks) == ("ConnectionError", ["ValueError", "ConnectionError"]) else "the behaviour has changed")
PYTHON
"$folder/venv/bin/python" "$folder/reproduce.py"
