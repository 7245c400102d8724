"""An app whose task `step` ends in the way that its caller names."""

from __future__ import annotations

import os
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from celery import Celery, group
from celery.exceptions import Ignore, Reject

app = Celery("endingsapp")
_ERRORS = {"raises": ValueError, "raises Ignore": Ignore, "raises Reject": Reject}
#: On prefork, SIGUSR1 raises SoftTimeLimitExceeded in the task.
_SIGNALS = {"is terminated": "SIGTERM", "is signalled": "SIGUSR1"}


@app.task(name="step", bind=True, max_retries=1)  # type: ignore[untyped-decorator]
def step(task: Any, ending: str = "") -> object:
    if ending in _ERRORS:
        raise _ERRORS[ending]
    if ending == "runs out of retries" or (ending == "succeeds in a retry" and not task.request.retries):
        raise task.retry(countdown=0)
    if ending == "retries in a thread":
        ThreadPoolExecutor(1).submit(task.retry).result()
    if ending == "exits":
        sys.exit(1)
    if ending == "is replaced by a failing chain":
        return task.replace(step.si("raises") | step.si())
    if ending == "is replaced by a failing group":
        return task.replace(group(step.si("raises"), step.si()))
    if ending in _SIGNALS:  # from another thread, so that the task is not killed in the middle of this call
        options = {"terminate": True, "signal": _SIGNALS[ending]}
        threading.Thread(target=app.control.revoke, args=[task.request.id], kwargs=options).start()
    if ending in {*_SIGNALS, "exceeds its time limit"}:
        time.sleep(600)
    return object() if ending == "returns an unstorable result" else None


@app.task(name="inline_errback")  # type: ignore[untyped-decorator]
def inline_errback(_request: Any, _error: Any, _traceback: Any, label: str) -> None:
    sent_errback(label)


@app.task(name="sent_errback")  # type: ignore[untyped-decorator]
def sent_errback(label: str) -> None:
    with Path(os.environ["RUNS"]).open("a") as runs:
        runs.write(f"{label}\n")
