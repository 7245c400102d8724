#!/bin/sh
# Celery 5.7.0: a task stays RETRY forever if its last retry fails before the earlier attempt has stored its state.
#
# An attempt sends its retry first, and stores RETRY afterwards. The backend protects only SUCCESS from that late write, so
# `get()` never returns. Here the write waits for the retry to end, as it may on a busy worker.
#
# Seen: attempts ended as ['FAILURE', 'RETRY']; the task is RETRY
#
# Needs python3 with venv, and no server. Exits with 0 while the behaviour is as described.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check celery==5.7.0 kombu==5.7.0

cat >"$folder/reproduce.py" <<'PYTHON'
import queue, sys, threading
from celery import Celery, signals
from celery.backends.cache import CacheBackend
from celery.contrib.testing.worker import start_worker

ended, has_failed = queue.Queue(), threading.Event()

class Slow(CacheBackend):
    def mark_as_retry(self, *args, **options):
        has_failed.wait(60)
        return super().mark_as_retry(*args, **options)

app = Celery("finding", broker="memory://", backend="__main__:Slow+memory://")

@app.task(name="fetch", autoretry_for=(OSError,), max_retries=1, default_retry_delay=0, throws=(OSError,))
def fetch():
    raise OSError

@signals.task_postrun.connect
def record(state, **_):
    ended.put(state)
    has_failed.set()

with start_worker(app, pool="threads", concurrency=2, perform_ping_check=False):
    result = fetch.delay()
    attempts = [ended.get(timeout=60), ended.get(timeout=60)]
print(f"attempts ended as {attempts}; the task is {result.state}")
sys.exit(0 if (attempts, result.state) == (["FAILURE", "RETRY"], "RETRY") else "the behaviour has changed")
PYTHON
"$folder/venv/bin/python" "$folder/reproduce.py"
