"""An app that appends every signal and log record to the file `$RUNS`, as ``[task id, kind, content]``."""

from __future__ import annotations

import json
import logging
import os
import re
import signal
import time
from pathlib import Path
from typing import Any

from celery import Celery, signals
from celery.exceptions import Ignore, Reject

from clusterkit.runtime import configure
from clusterkit.runtime.worker.execute import batches

judged = batches.Batches.short_task


def short_task(self: Any, name: str) -> Any:
    """Count every task that has run as short, so that it takes the fast path on a busy machine too."""
    if name in self._seconds:
        self._seconds[name] = min(self._seconds[name], batches.FAST_PATH_INTERVAL)
    return judged(self, name)


batches.Batches.short_task = short_task  # type: ignore[method-assign]
app = configure(Celery("observedapp"))
app.conf.worker_lost_wait = 0.5
RUNS = Path(os.environ["RUNS"])


def record(task_id: str, kind: str, content: Any) -> None:
    with RUNS.open("ab", buffering=0) as file:
        file.write(json.dumps([task_id, kind, content], default=repr).encode() + b"\n")


def act(task: Any, *_results: Any, action: str) -> Any:
    record(task.request.id, "request", vars(task.request))
    is_first = not task.request.retries and not task.request.delivery_info["redelivered"]
    if action == "fail":
        raise ValueError(action)
    if action == "ignore":
        raise Ignore
    if is_first and action == "retry":
        raise task.retry(countdown=0)
    if is_first and action == "requeue":
        raise Reject(action, requeue=True)
    if is_first and action == "die":
        os.kill(os.getpid(), signal.SIGKILL)
    if is_first:
        time.sleep({"slow": 0.3, "overrun": 600, "terminate": 600}.get(action, 0))
    return {"action": action, "text": 'a "quoted" é'}


app.task(act, name="act", bind=True)
app.task(act, name="limited", bind=True, time_limit=5)
app.task(act, name="early", bind=True, acks_late=False)


def on_signal(sender: Any, signal: Any, **fields: Any) -> None:
    task_id = fields.get("task_id") or (fields.get("request") or sender.request).id
    shown = ("state", "result", "exception", "kwargs", "terminated", "expired")
    record(task_id, signal.name, {name: fields[name] if name in shown else None for name in fields})


for name in ("prerun", "postrun", "success", "failure", "retry", "revoked"):
    getattr(signals, f"task_{name}").connect(on_signal)


class Recorder(logging.Handler):
    """Records the log records that name a task of the test."""

    def emit(self, entry: logging.LogRecord) -> None:
        if found := re.search(r"\[(run-[\w-]+)\]", text := entry.getMessage()):
            record(found[1], "log", [entry.name, entry.levelname, text, sorted(getattr(entry, "data", ()))])


signals.after_setup_logger.connect(lambda logger, **_: logger.addHandler(Recorder()), weak=False)
