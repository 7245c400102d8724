"""An app whose task records each run, and fails for one number in a hundred until a release fixes it."""

from __future__ import annotations

import os
from pathlib import Path

from celery import Celery

app = Celery("jobsapp")
app.conf.worker_prefetch_multiplier = 64
IS_FIXED = False


@app.task(name="jobs.price")
def price(number: int, factor: int) -> dict[str, int]:
    with Path(os.environ["RUNS"]).open("a") as file:
        file.write(f"{number} {IS_FIXED}\n")
    if number % 100 == 7 and not IS_FIXED:
        raise ValueError(f"no price for {number}")
    return {"number": number, "price": number * factor}
