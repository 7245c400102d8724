"""An app that records in the file `$RUNS` the GPU that each pool process has when it would load its model."""

from __future__ import annotations

import os
import time
from pathlib import Path

from celery import Celery, signals

from clusterkit.runtime.worker.node import recycling, resize

# Only the steps that manage the pool: clusterkit's consumer needs RabbitMQ.
app = Celery("gpuapp")
app.steps["consumer"].add(recycling.RecyclingStep)
resize.attach(app)
RUNS = Path(os.environ["RUNS"])


@signals.worker_process_init.connect  # type: ignore[untyped-decorator]
def load_model(**_: object) -> None:
    with RUNS.open("a", encoding="utf-8") as file:
        file.write(f"{os.getpid()} {os.environ.get('CUDA_VISIBLE_DEVICES')}\n")


@app.task(name="hold")  # type: ignore[untyped-decorator]
def hold() -> None:
    """Create the file `held-PID`, and run until it is removed."""
    held = RUNS.with_name(f"held-{os.getpid()}")
    held.touch()
    while held.exists():
        time.sleep(0.05)
