"""An app whose only task appends each of its runs to the file `$RUNS`, one JSON object per line."""

from __future__ import annotations

import itertools
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from types import ModuleType
from typing import Any

from celery import Celery

from clusterkit.runtime import configure
from clusterkit.runtime.util.memory import resident
from clusterkit.runtime.worker.execute import batch_job, batches
from clusterkit.runtime.worker.node import connectivity

batches.FAST_PATH_INTERVAL = batch_job.SPAN  # tasks take the fast path on a busy machine too
connectivity.INTERVAL = float(os.environ.get("TRIAL_INTERVAL", connectivity.INTERVAL))
app = configure(Celery("batchapp"))
MEBIBYTE = 2**20
leaked: list[bytes] = []


@app.task(bind=True, ignore_result=True, name="step")  # type: ignore[untyped-decorator]
def step(task: Any, number: int, action: str = "") -> int:  # noqa: C901 - one branch per action
    """Record this run, perform ``action`` and return ``number``."""
    runs = Path(os.environ["RUNS"])
    run = {
        "number": number,
        "pid": os.getpid(),
        "node": task.request.hostname,
        "redelivered": task.request.delivery_info.get("redelivered"),
        "kib": resident(os.getpid()),
    }
    with runs.open("a", encoding="utf-8") as file:
        file.write(json.dumps(run) + "\n")
    released = runs.with_name(f"release-{number}")
    if action == "retry" and not task.request.retries:
        raise task.retry(countdown=0)
    if action == "subprocess":
        subprocess.run(["/bin/sleep", "3600"], check=False)
    if action == "send":
        for queue, countdown in itertools.product(("celery", "cpu"), (None, 1)):
            app.send_task("step", [number], queue=queue, countdown=countdown, ignore_result=True)
    if action == "eager":
        task.apply((-1,), task_id="eager")
    if action in {"block", "retry", "eager"}:
        while not released.exists():
            time.sleep(0.02)
    elif action == "crash" and not released.exists():
        released.touch()
        os.kill(os.getpid(), signal.SIGKILL)
    elif action == "fail":
        raise ValueError(number)
    elif action == "plugin":  # a module that only this process has loaded
        plugin = sys.modules["plugin"] = ModuleType("plugin")
        vars(plugin)["PluginError"] = type("PluginError", (Exception,), {"__module__": "plugin"})
        raise plugin.PluginError(number)
    elif action == "sleep":
        time.sleep(0.4)
    elif action == "leak":
        leaked.append(b"x" * 4 * MEBIBYTE)
    return number
