"""An app whose task records each run, and fails until the file `repaired` exists."""

from __future__ import annotations

import os
from pathlib import Path

from celery import Celery

app = Celery("outageapp")
app.conf.worker_prefetch_multiplier = 64
RUNS = Path(os.environ["RUNS"])


@app.task(name="outage.send", ignore_result=True)
def send(number: int, text: str) -> None:
    is_repaired = RUNS.with_name("repaired").exists()
    with RUNS.open("a") as file:
        file.write(f"{number} {len(text)} {is_repaired}\n")
    if not is_repaired:
        raise ConnectionError("the mail server is down")
