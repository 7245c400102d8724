"""Tasks that finish while their worker waits for the broker. They record what happens in the file `$RUNS`."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from celery import Celery, signals

app = Celery("lateapp")
RUNS = Path(os.environ["RUNS"])


def record(line: str) -> None:
    with RUNS.open("a") as runs:
        runs.write(f"{line}\n")


@app.task(name="retried", bind=True, max_retries=1)  # type: ignore[untyped-decorator]
def retried(task: Any) -> None:
    raise task.retry(exc=ValueError(), countdown=0)


@signals.task_postrun.connect  # type: ignore[untyped-decorator]
def record_state(task_id: str, state: str, **_: Any) -> None:
    record(f"{task_id} {state}")
