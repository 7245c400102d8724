#!/bin/sh
# Celery 5.7.0, quorum queues: a retry with a countdown leaves the queue that the call named, for the default queue.
#
# A retry carries the routing key of its delivery. Native delayed delivery discards that key and uses the key of the queue
# that the router chose. Celery delays natively only for an AMQP driver, so the in-memory transport declares itself as one.
# The output is the end of each routing key.
#
# Seen: call reports; retry at once reports; retry with a countdown default
#
# Needs python3 with venv, and no server. Exits with 0 while the behaviour is as described.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check celery==5.7.0 kombu==5.7.0

cat >"$folder/reproduce.py" <<'PYTHON'
import queue, sys
from celery import Celery, signals
from celery.contrib.testing.worker import start_worker
from kombu import Exchange, Queue
from kombu.transport import memory

app = Celery("finding", broker="memory://")
app.conf.task_default_queue = "default"
app.conf.task_queues = [
    Queue(name, Exchange("tasks", "topic"), name, queue_arguments={"x-queue-type": "quorum"}) for name in ("default", "reports")
]
keys = queue.Queue()

@signals.before_task_publish.connect
def record(routing_key, **details):
    keys.put(routing_key.rpartition(".")[2])

@app.task(name="report", bind=True)
def report(self):
    raise self.retry(countdown=60 if self.request.retries else 0)

with start_worker(app, perform_ping_check=False, loglevel="critical"):
    memory.Transport.driver_type = "amqp"
    report.apply_async(queue="reports")
    call, at_once, delayed = (keys.get(timeout=60) for _ in range(3))
seen = f"call {call}; retry at once {at_once}; retry with a countdown {delayed}"
print(seen)
sys.exit(0 if seen == "call reports; retry at once reports; retry with a countdown default" else "the behaviour has changed")
PYTHON
cd "$folder"
venv/bin/python reproduce.py
