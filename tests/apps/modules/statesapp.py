"""An app whose task `go` takes each way that a task can go. Files in the working directory are gates."""

from __future__ import annotations

import asyncio
import os
import time
from pathlib import Path
from typing import Any

from celery import Celery
from celery.exceptions import Ignore, Reject

from clusterkit.runtime import configure

app = configure(Celery("statesapp"))
HOUR = 3_600


def is_first_run(task: Any) -> bool:
    mark = Path(f"ran-{task.request.id}")
    is_first = not mark.exists()
    mark.touch()
    return is_first


def go(task: Any, way: str = "", **_: Any) -> None:  # noqa: C901, PLR0912 - one branch for each way
    match way:
        case "sleep":
            time.sleep(0.1)
        case "hold":
            while not Path(f"open-{task.request.id}").exists():
                time.sleep(0.05)
        case "fail":
            raise ValueError(way)
        case "retry" | "retry later" if not task.request.retries:
            raise task.retry(countdown=0 if way == "retry" else HOUR)
        case "give up":
            raise task.retry(countdown=0, max_retries=1)
        case "requeue" | "reject" if is_first_run(task):
            raise Reject(way, requeue=way == "requeue")
        case "die" if is_first_run(task):
            os._exit(1)
        case "ignore":
            raise Ignore
        case "store failure":
            task.update_state(state="FAILURE", meta=ValueError(way))
            raise Ignore
        case "replace":
            task.replace(task.si())
        case "replace later":
            task.replace(task.si().set(countdown=HOUR) | task.si())
        case "send":
            task.apply_async(task_id=f"{task.request.id}-child", countdown=HOUR)


async def awaits() -> None:
    await asyncio.sleep(0.1)


app.task(go, name="go", bind=True)
app.task(go, name="early", bind=True, acks_late=False)
app.task(go, name="rare", bind=True, rate_limit="1/h", clusterkit_rate_limit_key="{key}")
app.task(go, name="lost", bind=True, retry_on_worker_lost=True, default_retry_delay=0)
if os.environ.get("POOL") != "gevent":
    app.task(awaits, name="awaits")
