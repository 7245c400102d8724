#!/bin/sh
# Celery 5.7.0, RabbitMQ 4.2.5, quorum queues: a task with a countdown is lost if no worker has ever started.
#
# A producer declares a task's queue, but only a worker declares the delay exchanges and queues. Without publisher confirms,
# apply_async reports success. With them, it raises an error.
#
# Seen: with confirms NotFound; ran ['undelayed', 'delayed, after the start']
#
# Needs micromamba and python3 with venv; it runs its own server. Exits with 0 while the behaviour is as described.
set -eu
folder=$(mktemp -d)
servers=
trap 'for pid in $servers; do { kill "$pid" && wait "$pid"; } 2>/dev/null || true; done; rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check celery==5.7.0 kombu==5.7.0 amqp==5.4.2
micromamba create --quiet --yes --prefix "$folder/server" --channel conda-forge rabbitmq-server=4.2.5 erlang=27.3.4
server/bin/epmd -address 127.0.0.1 -port 31012 &
servers=$!
env -i PATH="$folder/server/bin:/usr/bin:/bin" HOME="$folder" LANG=C.UTF-8 RABBITMQ_NODENAME=finding@localhost \
    RABBITMQ_MNESIA_BASE="$folder/data" RABBITMQ_LOG_BASE="$folder/logs" RABBITMQ_ENABLED_PLUGINS_FILE="$folder/plugins" \
    RABBITMQ_NODE_IP_ADDRESS=127.0.0.1 RABBITMQ_NODE_PORT=31010 RABBITMQ_DIST_PORT=31011 ERL_EPMD_PORT=31012 \
    ERL_FLAGS='-kernel inet_dist_use_interface {127,0,0,1}' server/lib/rabbitmq/sbin/rabbitmq-server >log 2>&1 &
servers="$! $servers"

cat >reproduce.py <<'PYTHON'
import sys
from amqp import NotFound
from celery import Celery
from celery.contrib.testing.worker import start_worker
from kombu import Exchange, Queue

app = Celery("finding", broker="amqp://127.0.0.1:31010", backend="cache+memory://")
app.conf.task_queues = [Queue("celery", Exchange("tasks", "topic"), "celery", queue_arguments={"x-queue-type": "quorum"})]
ran = []

@app.task(name="record")
def record(label):
    ran.append(label)

unconfirmed = app.connection().ensure_connection(timeout=300, interval_max=2)
record.delay("undelayed")
record.apply_async(["delayed, before the start"], countdown=1, connection=unconfirmed)
with app.connection(transport_options={"confirm_publish": True}) as confirmed:
    try:
        record.apply_async(["delayed, with confirms"], countdown=1, connection=confirmed)
        outcome = "accepted"
    except NotFound:
        outcome = "NotFound"
with start_worker(app, perform_ping_check=False, shutdown_timeout=60):
    record.apply_async(["delayed, after the start"], countdown=1).get(timeout=120)
seen = f"with confirms {outcome}; ran {ran}"
print(seen)
described = "with confirms NotFound; ran ['undelayed', 'delayed, after the start']"
sys.exit(0 if seen == described else "the behaviour has changed")
PYTHON
venv/bin/python reproduce.py
