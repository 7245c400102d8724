#!/bin/sh
# Celery 5.7.0 with billiard 4.3.2: a task that nobody revoked ends as REVOKED, despite task_reject_on_worker_lost.
#
# revoke(terminate=True, signal="SIGUSR1") interrupts a task and leaves its process alive, but billiard marks that process as
# terminated for good. If an operator kills the process later, its current task is discarded. In a process without the mark,
# the task runs again.
#
# Seen: in a fresh process SUCCESS; after another task was terminated REVOKED
#
# Needs python3 with venv, and no server. Exits with 0 while the behaviour is as described.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check celery==5.7.0 kombu==5.7.0 billiard==4.3.2

cat >"$folder/reproduce.py" <<'PYTHON'
import multiprocessing, os, signal, sys, time
from celery import Celery
from celery.contrib.testing.worker import start_worker

app = Celery("finding", broker="memory://", backend=f"file://{os.getcwd()}")
app.conf.update(task_acks_late=True, task_reject_on_worker_lost=True, worker_lost_wait=1)
started = multiprocessing.Queue()

@app.task(name="work", bind=True)
def work(self):
    if not os.path.exists(self.request.id):  # a second run returns at once
        os.mkdir(self.request.id)
        started.put(os.getpid())
        time.sleep(30)

def start():
    result, pid = work.delay(), started.get(timeout=60)
    time.sleep(1)  # until the main process knows that the task has started
    return result, pid

def state_after_kill():
    result, pid = start()
    os.kill(pid, signal.SIGKILL)
    result.get(timeout=60, propagate=False, disable_sync_subtasks=False)
    return result.state

with start_worker(app, pool="prefork", perform_ping_check=False, loglevel="critical"):
    fresh = state_after_kill()
    other, _ = start()
    other.revoke(terminate=True, signal="SIGUSR1")
    seen = f"in a fresh process {fresh}; after another task was terminated {state_after_kill()}"
print(seen)
sys.exit(0 if seen == "in a fresh process SUCCESS; after another task was terminated REVOKED" else "the behaviour has changed")
PYTHON
cd "$folder"
venv/bin/python reproduce.py
