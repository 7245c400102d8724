"""An app whose task `enter` appends its argument to the file `$RUNS`."""

from __future__ import annotations

import os
from typing import Any

from celery import Celery, group

from clusterkit.runtime import aio

app = Celery("ledgerapp")


@app.task(bind=True, name="enter")  # type: ignore[untyped-decorator]
def enter(task: Any, entry: str) -> list[Any]:
    """Record ``entry``, and return it with the id of the task that has sent it."""
    with open(os.environ["RUNS"], "a") as runs:  # noqa: PTH123
        runs.write(f"{entry}\n")
    return [entry, task.request.parent_id]


@app.task(name="relay")  # type: ignore[untyped-decorator]
async def relay() -> list[Any]:
    """Send a task and a group, and return their values."""
    results = [await aio.send(canvas) for canvas in (enter.s("task"), group(enter.s("member")))]
    return [await aio.wait(result) for result in results]
