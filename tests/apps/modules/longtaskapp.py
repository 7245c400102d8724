"""A plain Celery app in the place of `tasks.app`. The example's batches have ten numbers, and record each.

A number waits while the file `$RUNS.hold-NUMBER` exists.
"""

import importlib
import os
import time
from pathlib import Path

from celery import Celery

app = Celery("tasks")
app.conf.task_default_queue = "default"
if url := os.environ.get("STOCK_URL"):
    app.conf.update(
        broker_url=url,
        result_backend=url,
        task_acks_late=True,
        task_reject_on_worker_lost=True,
        broker_transport_options={"visibility_timeout": 0.1},  # checked at the start, then every 100 s
    )

compute = importlib.import_module("tasks.compute")
count_primes = compute.count_primes


def count_and_record(start: int, stop: int) -> int:
    for number in range(start, stop):
        with Path(os.environ["RUNS"]).open("a") as runs:
            runs.write(f"{number} {os.getppid()}\n")
        while Path(f"{os.environ['RUNS']}.hold-{number}").exists():
            time.sleep(0.05)
    return int(count_primes(start, stop))


vars(compute).update(MAX_SIEVE_SPAN=10, count_primes=count_and_record)
