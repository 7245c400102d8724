#!/bin/sh
# Celery 5.7.0 with gevent 26.9.0: a worker starts new tasks after it has received SIGTERM.
#
# The signal only sets a flag. An idle worker goes on waiting for a message, and runs it. With a full pool, the loop is
# waiting for a free greenlet: it starts the task that it holds, and then reads and starts one more. The worker has one
# greenlet, and exits normally both times.
#
# Seen: idle: SIGTERM new; full: first SIGTERM second third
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
import signal, subprocess, sys, time
import gevent
from celery import Celery, signals

app = Celery("finding", broker="memory://")
app.conf.broker_transport_options = {"polling_interval": 0.05}

def stop():
    time.sleep(0.5)
    print("SIGTERM", flush=True)
    signal.raise_signal(signal.SIGTERM)

@app.task(name="work")
def work(label):
    print(label, flush=True)
    if label == "first":
        stop()

def idle():
    stop()
    work.delay("new")

def full():
    for label in ("first", "second", "third"):
        work.delay(label)

def observe(case):
    lines = subprocess.check_output([sys.executable, "-Wignore", __file__, case], text=True, timeout=120).splitlines()
    return " ".join(line for line in lines if line.isalpha())

if sys.argv[1:]:
    signals.worker_ready.connect(lambda **details: gevent.spawn(globals()[sys.argv[1]]), weak=False)
    app.Worker(pool="gevent", concurrency=1, quiet=True, redirect_stdouts=False, loglevel="critical").start()
    sys.exit()
seen = f"idle: {observe('idle')}; full: {observe('full')}"
print(seen)
sys.exit(0 if seen == "idle: SIGTERM new; full: first SIGTERM second third" else "the behaviour has changed")
PYTHON
cd "$folder"
venv/bin/python reproduce.py
