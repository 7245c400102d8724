#!/bin/sh
# Celery 5.7.0, gevent, RabbitMQ 4.2.5: after each task message, the worker waits for a read of its event connection to time out.
#
# The loop reads that idle connection to consume heartbeats, although more tasks are ready. The script queues 20 tasks, and
# counts the gaps between them that contain such a timeout, with and without broker heartbeats.
#
# Seen: of 19 gaps, 19 wait with heartbeats and 0 without
#
# Needs micromamba and python3 with venv; it runs its own server. Exits with 0 while the behaviour is as described.
set -eu
folder=$(mktemp -d)
servers=
trap 'for pid in $servers; do { kill "$pid" && wait "$pid"; } 2>/dev/null || true; done; rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check celery==5.7.0 kombu==5.7.0 amqp==5.4.2 gevent==26.9.0
micromamba create --quiet --yes --prefix "$folder/server" --channel conda-forge rabbitmq-server=4.2.5 erlang=27.3.4
server/bin/epmd -address 127.0.0.1 -port 31022 &
servers=$!
env -i PATH="$folder/server/bin:/usr/bin:/bin" HOME="$folder" LANG=C.UTF-8 RABBITMQ_NODENAME=finding@localhost \
    RABBITMQ_MNESIA_BASE="$folder/data" RABBITMQ_LOG_BASE="$folder/logs" RABBITMQ_ENABLED_PLUGINS_FILE="$folder/plugins" \
    RABBITMQ_NODE_IP_ADDRESS=127.0.0.1 RABBITMQ_NODE_PORT=31020 RABBITMQ_DIST_PORT=31021 ERL_EPMD_PORT=31022 \
    ERL_FLAGS='-kernel inet_dist_use_interface {127,0,0,1}' server/lib/rabbitmq/sbin/rabbitmq-server >log 2>&1 &
servers="$! $servers"

cat >reproduce.py <<'PYTHON'
from gevent import monkey
monkey.patch_all()
import sys
from celery import Celery, signals
from celery.contrib.testing.worker import start_worker, test_worker_started

timeouts, arrivals = [], []

@test_worker_started.connect
def observe(consumer, **details):
    connection = consumer.event_dispatcher.connection
    read = connection.drain_events

    def counting_read(timeout=None):
        try:
            return read(timeout=timeout)
        except TimeoutError:
            if timeout:  # a poll would not wait
                timeouts.append(timeout)
            raise

    connection.drain_events = counting_read

@signals.task_received.connect
def record(**details):
    arrivals.append(len(timeouts))

def count_waits(heartbeat):
    app = Celery("finding", broker="amqp://127.0.0.1:31020", backend="cache+memory://")
    app.conf.update(broker_heartbeat=heartbeat, worker_send_task_events=True, task_default_queue=f"tasks{heartbeat}")
    app.connection().ensure_connection(timeout=300, interval_max=2).release()

    @app.task(name="noop")
    def noop():
        pass

    with start_worker(app, pool="gevent", concurrency=20, perform_ping_check=False, shutdown_timeout=60):
        noop.delay().get(timeout=120)  # messages that arrive during start-up bypass the loop
        arrivals.clear()
        results = [noop.delay() for _ in range(20)]
        results[-1].get(timeout=120)
    return len(set(arrivals)) - 1

seen = f"of 19 gaps, {count_waits(120)} wait with heartbeats and {count_waits(0)} without"
print(seen)
described = "of 19 gaps, 19 wait with heartbeats and 0 without"
sys.exit(0 if seen == described else "the behaviour has changed")
PYTHON
venv/bin/python reproduce.py
