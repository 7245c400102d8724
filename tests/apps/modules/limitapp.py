"""Tasks with time limits and other options. Each run and error callback appends a line to `$RUNS`."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path
from typing import Any

from celery import Celery, Task, signals

app = Celery("limitapp")
app.conf.update(worker_lost_wait=0.5, task_annotations={"annotated": {"acks_late": False}})
app.conf.clusterkit_callables = ["limitapp"]


def record(what: str, task_id: str) -> None:
    with Path(os.environ["RUNS"]).open("a") as runs:
        runs.write(f"{what} {task_id}\n")


@signals.task_failure.connect  # type: ignore[untyped-decorator]
def on_failure(task_id: str, **_: Any) -> None:
    record("signal", task_id)


@signals.task_postrun.connect  # type: ignore[untyped-decorator]
def linger(args: Any, **_: Any) -> None:
    while "linger" in args:
        time.sleep(0.01)


@app.task(name="errback")  # type: ignore[untyped-decorator]
def errback(request: Any, _error: Exception, _traceback: Any) -> None:
    record("errback", request.id)


@app.task(bind=True, name="act")  # type: ignore[untyped-decorator]
def act(task: Any, action: str = "") -> str:
    record("run", task.request.id)
    while action in {"hang", "report"}:
        time.sleep(0.01)
        if action == "report":
            task.update_state(state="PROGRESS")
    while action == "gated" and not Path(os.environ["RUNS"]).with_name(task.request.id).exists():
        time.sleep(0.01)
    if action == "send" and not task.request.delivery_info["redelivered"]:
        app.send_task("other", queue="io", ignore_result=True)
    return "done"


class Early(Task):
    """Acknowledges its message before it runs."""

    acks_late = False


def crash_once(task: Any) -> str:
    if not task.request.delivery_info["redelivered"]:
        os.kill(os.getpid(), signal.SIGKILL)
    return "delivered again"


app.task(crash_once, name="decorated", bind=True, acks_late=False, reject_on_worker_lost=False)
app.task(crash_once, name="inherited", bind=True, base=Early)
app.task(crash_once, name="annotated", bind=True)


@app.task(name="exclusive", clusterkit_concurrency_limit=1)  # type: ignore[untyped-decorator]
def exclusive(number: int) -> int:
    return number
