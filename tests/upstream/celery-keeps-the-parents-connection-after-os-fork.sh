#!/bin/sh
# Celery 5.7.0: the child of os.fork() publishes on its parent's broker connection.
#
# Celery resets its connection pools only in a child of multiprocessing. Web servers that preload the app call os.fork(). The
# script labels the pooled connection in the parent, and each child reports the label of the connection that it gets.
#
# Seen: inherits the connection: multiprocessing False, os.fork True
#
# Needs python3 with venv, and no server. Exits with 0 while the behaviour is as described.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check celery==5.7.0 kombu==5.7.0

cat >"$folder/reproduce.py" <<'PYTHON'
import multiprocessing, os, sys
from celery import Celery

app = Celery("finding", broker="memory://")
with app.producer_or_acquire() as producer:
    app.send_task("warm_up", producer=producer)
    producer.channel.connection.opened_by_parent = True
context = multiprocessing.get_context("fork")
answers = context.SimpleQueue()

def publish():
    with app.producer_or_acquire() as producer:
        app.send_task("work", producer=producer)
        answers.put(hasattr(producer.channel.connection, "opened_by_parent"))

child = context.Process(target=publish)
child.start()
child.join()
if os.fork() == 0:
    publish()
    os._exit(0)
assert (child.exitcode, os.wait()[1]) == (0, 0)
seen = f"inherits the connection: multiprocessing {answers.get()}, os.fork {answers.get()}"
print(seen)
sys.exit(0 if seen == "inherits the connection: multiprocessing False, os.fork True" else "the behaviour has changed")
PYTHON
cd "$folder"
venv/bin/python reproduce.py
