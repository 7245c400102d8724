"""An app with the steps of chains and chords."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Any

from celery import Celery, current_task, signals

app = Celery("stepsapp", backend=os.environ.get("OWN_BACKEND"))


def _record(text: str) -> None:
    with Path(os.environ["RUNS"]).open("a", encoding="utf-8") as runs:
        runs.write(f"{text}\n")


@app.task(name="echo")  # type: ignore[untyped-decorator]
def echo(value: Any) -> Any:
    return value


@app.task(name="fail")  # type: ignore[untyped-decorator]
def fail() -> None:
    raise ValueError("as intended")


@app.task(name="held")  # type: ignore[untyped-decorator]
def held(value: Any) -> None:
    _record(f"ran {value}")


@signals.before_task_publish.connect(sender="held")  # type: ignore[untyped-decorator]
def hold(**_: Any) -> None:
    """Make the first delivery of a task wait to send `held`, as it does while the broker restarts."""
    # There is no current task while a skipped duplicate sends the body.
    is_own = current_task and not current_task.name.startswith("clusterkit.")
    if is_own and not current_task.request.delivery_info["redelivered"]:
        _record("holding")
        time.sleep(3_600)
