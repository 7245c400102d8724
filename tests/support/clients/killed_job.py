"""Runs the job `prices` of `jobsapp`, and prints its outcomes as JSON, unless it is killed first.

    killed_job.py COUNT WINDOW [sending|collecting ITEM SECONDS|stop]

The script dies SECONDS after it has reached ITEM in that phase. SIGALRM has no handler, so like SIGKILL it
ends the process at any instruction, and nothing cleans up. With `stop`, it stops itself with SIGSTOP instead.
$PATIENCE replaces the seconds for which it waits for a silent sender.
"""

# ruff: noqa: T201 - the test reads the output

from __future__ import annotations

import json
import logging
import os
import signal
import sys

from clusterkit.runtime import connect, submit_many
from clusterkit.runtime.core.store import job_turns

logging.basicConfig()
job_turns.PATIENCE = float(os.environ.get("PATIENCE", job_turns.PATIENCE))
count, window = map(int, sys.argv[1:3])
phase, last, seconds = sys.argv[3:] or ("", "", "")


def reach(current: str, item: int) -> None:
    if (current, str(item), seconds) == (phase, last, "stop"):
        os.kill(os.getpid(), signal.SIGSTOP)
    elif (current, str(item)) == (phase, last):
        signal.setitimer(signal.ITIMER_REAL, float(seconds))


class Items(list):
    """A job reads its items twice: to compare them with its record, and to send them."""

    phases = iter(["checking", "sending"])

    def __iter__(self):
        current = next(self.phases)
        for item in super().__iter__():
            reach(current, item)
            yield item


task = connect().signature("jobs.price", kwargs={"factor": 3}, queue="default")
submission = submit_many(task, Items(range(count)), job=os.environ.get("JOB", "prices"), window=window)
print("sent", flush=True)
outcomes = {}
for index, outcome in submission.as_completed():
    assert index not in outcomes
    outcomes[index] = outcome.result if outcome.successful() else repr(outcome.result)
    reach("collecting", len(outcomes))
if seconds not in {"", "stop"}:
    signal.pause()
print(json.dumps([outcomes[index] for index in range(count)]))
