#!/bin/sh
# Celery 5.7.0 with gevent 26.9.0: a task that the worker cancels halfway counts as successful, so its redelivery is skipped.
#
# The pool turns the killed greenlet into an ordinary return, and worker_deduplicate_successful_tasks remembers the id. The
# script does what a lost connection does: it requeues the message, and calls Request.cancel(), as
# worker_cancel_long_running_tasks_on_connection_loss would.
#
# Seen: steps ['received', 'started', 'received']; counted as successful True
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
import os, queue, sys, time
from celery import Celery, signals
from celery.contrib.testing.worker import start_worker
from celery.worker import state

app = Celery("finding", broker="memory://", backend=f"file://{os.getcwd()}")
app.conf.update(task_acks_late=True, worker_deduplicate_successful_tasks=True)
steps, running = [], queue.Queue()

@signals.task_received.connect
def record(request, **details):
    if request.name == "export":
        request.delivery_info["redelivered"] = bool(steps)  # RabbitMQ sets this; the in-memory transport does not
        steps.append("received")

@app.task(name="export", bind=True)
def export(self):
    steps.append("started")
    running.put(state.requests[self.request.id])
    time.sleep(10)
    steps.append("finished")

@app.task(name="last")
def last():
    pass

export.delay()
with start_worker(app, pool="gevent", perform_ping_check=False, loglevel="critical") as worker:
    request = running.get(timeout=60)
    request.reject(requeue=True)
    request.cancel(worker.pool)
    time.sleep(4)  # the worker's loop requeues within 2 s
    last.delay().get(timeout=60)  # the worker runs one task at a time, in order
    seen = f"steps {steps}; counted as successful {request.id in state.successful_requests}"
print(seen)
sys.exit(0 if seen == "steps ['received', 'started', 'received']; counted as successful True" else "the behaviour has changed")
PYTHON
cd "$folder"
venv/bin/python reproduce.py
