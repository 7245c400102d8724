"""Tasks that finish while their worker waits for the broker. They record what happens in the file `$RUNS`."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Any

from celery import Celery, Task, signals
from celery.exceptions import SoftTimeLimitExceeded

app = Celery("lateapp")
RUNS = Path(os.environ["RUNS"])


def record(line: str) -> None:
    with RUNS.open("a") as runs:
        runs.write(f"{line}\n")


@app.task(name="retried", bind=True, max_retries=1)  # type: ignore[untyped-decorator]
def retried(task: Any) -> None:
    raise task.retry(exc=ValueError(), countdown=0)


@app.task(name="step")  # type: ignore[untyped-decorator]
def step(_previous: Any = None, *, name: str, fails: bool = False) -> None:
    record(f"{name} ran")
    if fails:
        raise ValueError(name)


class Handled(Task):
    """A task whose handler outlasts the soft time limit."""

    def before_start(self, task_id: str, *_: Any) -> None:
        if task_id == "refused":
            raise ValueError(task_id)

    def after_return(self, _state: str, _result: Any, task_id: str, *_: Any) -> None:
        while not RUNS.with_name("released").exists():
            time.sleep(0.05)
        record(f"{task_id} was handled")


@app.task(name="handled", base=Handled)  # type: ignore[untyped-decorator]
def handled() -> None:
    """Return at once."""


@app.task(name="endless")  # type: ignore[untyped-decorator]
def endless() -> str:
    try:
        while True:
            time.sleep(1)
    except SoftTimeLimitExceeded:
        return "interrupted"


@signals.task_postrun.connect  # type: ignore[untyped-decorator]
def record_state(task_id: str, state: str, **_: Any) -> None:
    record(f"{task_id} {state}")
