"""An app whose tasks have keys. Each run appends its start and its end to the file `$RUNS`, as JSON lines."""

from __future__ import annotations

import ctypes
import json
import os
import time
import uuid
from pathlib import Path
from typing import Any

from celery import Celery, Task

from clusterkit.runtime import configure

app = configure(Celery("keysapp"))


def record(**fields: Any) -> None:
    with Path(os.environ["RUNS"]).open("a", encoding="utf-8") as file:
        file.write(json.dumps(fields) + "\n")


def work(task: Any, key: str, seconds: float = 0, action: str = "") -> float:
    """Record this run, perform ``action`` and return the start time."""
    run, start = uuid.uuid4().hex, time.time()
    record(run=run, id=task.request.id, key=key, start=start, pid=os.getpid())
    if action == "hold the GIL":
        ctypes.PyDLL(None).sleep(int(seconds))
    else:
        time.sleep(seconds)
    record(run=run, end=time.time())
    if action == "fail":
        raise ValueError(key)
    if action == "retry" and not task.request.retries:
        raise task.retry(countdown=0)
    if action == "keep retrying":
        raise task.retry(countdown=1, max_retries=2)
    return start


app.task(work, name="one", bind=True, clusterkit_concurrency_limit=1, clusterkit_concurrency_key="{key}")
app.task(work, name="two", bind=True, clusterkit_concurrency_limit=2, clusterkit_concurrency_key="{key}")
app.task(work, name="unique", bind=True, clusterkit_unique_key="{key}")
app.task(work, name="quiet", bind=True, clusterkit_unique_key="{key}", ignore_result=True)
app.task(
    work,
    name="debounced",
    bind=True,
    clusterkit_unique_key="{key}",
    clusterkit_debounce=5,
    clusterkit_debounce_max_wait=15,
)
app.task(work, name="both", bind=True, clusterkit_unique_key="{key}", clusterkit_concurrency_limit=1)
app.task(work, name="rare", bind=True, clusterkit_unique_key="{key}", rate_limit="1/h")
for name in ("pay", "refund"):
    app.task(work, name=name, bind=True, rate_limit="1/h", clusterkit_rate_limit_key="bank:{key}")
app.task(work, name="plain", bind=True)
app.task(work, name="metered", bind=True, rate_limit="12/m")
app.task(work, name="own attribute", bind=True, debounce=3_600)


@app.task(name="tenant", bind=True, clusterkit_unique_key="{key}")  # type: ignore[untyped-decorator]
def tenant(task: Any, key: str, action: str = "") -> list[Any]:
    """Return the header `tenant`, and the start of the run."""
    return [task.request.get("tenant"), work(task, key, action=action)]


@app.task(name="echo")  # type: ignore[untyped-decorator]
def echo(value: Any) -> Any:
    return value


class Owned(Task):
    """Passes on the keyword `owner`, which its process keeps after the run."""

    owner, typing = None, False

    def apply_async(self, args: Any = None, kwargs: Any = None, **options: Any) -> Any:
        return super().apply_async(args, {"owner": Owned.owner, **(kwargs or {})}, **options)

    def __call__(self, *args: Any, owner: Any = None, **kwargs: Any) -> Any:
        Owned.owner = owner
        return self.run(*args, **kwargs)


def whose(*_: Any) -> Any:
    return Owned.owner


app.task(whose, name="owned", base=Owned, clusterkit_unique_key="all")
app.task(whose, name="owned step", base=Owned)
