"""An app whose node stops a group commit before the step `$HOLD`, until the file `go` exists.

The node creates the file `held` when it has stopped, and `commands` then has each word of the commit on a
line. Each run is a line of `$RUNS`, as JSON.
"""

from __future__ import annotations

import itertools
import json
import os
import time
from pathlib import Path
from typing import Any

from celery import Celery, signals

from clusterkit.runtime import configure
from clusterkit.runtime.compat.results.redis_client import Client
from clusterkit.runtime.core.store import write_behind
from clusterkit.runtime.worker.execute import batch_job, batches
from clusterkit.runtime.worker.node import adaptive_prefetch
from clusterkit.runtime.worker.settle import commits
from clusterkit.runtime.worker.settle.commits import Commits

# A busy machine must not change the path that a task takes.
batches.FAST_PATH_INTERVAL, write_behind.LONGEST = batch_job.SPAN, 3_600
adaptive_prefetch._MIN_SAMPLE = 1
commits.LATE = float(os.environ.get("LATE", commits.LATE))
app = configure(Celery("commitapp"))
app.conf.task_inherit_parent_priority = True
RUNS = Path(os.environ["RUNS"])
HELD, GO = RUNS.with_name("held"), RUNS.with_name("go")
try_once, report = Client.try_once, Commits._report


def wait_for(file: Path) -> None:
    while not file.exists():
        time.sleep(0.01)


def hold(step: str, commands: list[list[bytes]]) -> None:
    """Stop before ``step``. With `$MEMBERS`, only a group that has a chord's member does."""
    is_wanted = "MEMBERS" not in os.environ or any(b"member" in b"".join(command) for command in commands)
    if os.environ.get("HOLD") == step and is_wanted and not HELD.exists():
        RUNS.with_name("commands").write_bytes(b"\n".join(itertools.chain(*commands)))
        HELD.touch()
        wait_for(GO)


def try_in_steps(client: Client, commands: list[list[bytes]], more_lines: int = 0) -> Any:
    if commands[0] == [b"MULTI"]:
        hold("write", commands)
        if commands[-1][0] == b"WAIT" and os.environ.get("HOLD") == "confirmation":
            replies = try_once(client, commands[:-1], more_lines)
            hold("confirmation", commands if replies else [])
            confirmed = replies and try_once(client, commands[-1:])  # on the same connection
            return confirmed and replies + confirmed
    elif commands[0][0] == b"PUBLISH" and os.getpid() == MAIN:
        hold("publish", commands)
    return try_once(client, commands, more_lines)


def report_late(commits: Commits, successes: list[Any]) -> None:
    hold("acknowledgement", [success.write.command for success in successes])
    report(commits, successes)


MAIN = os.getpid()
Client.try_once, Commits._report = try_in_steps, report_late


def record(task: Any, **more: Any) -> None:
    request = task.request
    run = {"id": request.id, "pid": os.getpid(), "parent": request.parent_id, "root": request.root_id}
    with RUNS.open("a", encoding="utf-8") as file:
        file.write(json.dumps(run | {"priority": request.delivery_info["priority"]} | more) + "\n")


def echo(task: Any, value: Any) -> Any:
    """Return ``value``. A run that starts after a commit was held waits for the file `$BLOCK`, if any."""
    record(task)
    if "BLOCK" in os.environ and HELD.exists():
        wait_for(RUNS.with_name(os.environ["BLOCK"]))
    return value


def read_state(task: Any, *_: Any, **__: Any) -> None:
    record(task, state=task.AsyncResult(task.request.id).state)


app.task(echo, name="echo", bind=True)
app.task(echo, name="limited", bind=True, time_limit=10)
app.task(echo, name="on_success", bind=True, on_success=read_state)
app.task(echo, name="after_return", bind=True, after_return=read_state)


@app.task(name="reads_itself", bind=True)
def reads_itself(task: Any, value: Any) -> Any:
    task.backend.mark_as_done(task.request.id, value, task.request)
    read_state(task)
    return value


@app.task(name="reads_later", bind=True)
def reads_later(task: Any) -> list[str]:
    """Wait for the file `go`, and return the states of the earlier tasks of this process."""
    runs = map(json.loads, RUNS.read_text().split("\n")[:-1])
    earlier = [run["id"] for run in runs if run["pid"] == os.getpid()]
    record(task)
    wait_for(GO)
    return [task.AsyncResult(task_id).state for task_id in earlier]


def receiver(sender: Any, **_: Any) -> None:
    read_state(sender)


@app.task(name="connects", bind=True)
def connects(task: Any, signal: str) -> str:
    """Make `receiver` that of only ``signal``, in this pool process."""
    signals.task_success.disconnect(receiver, sender=task)
    getattr(signals, signal).connect(receiver, sender=task)
    return signal
