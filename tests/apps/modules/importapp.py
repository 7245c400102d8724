"""A stock Celery app on the servers that `$OLD_SETTINGS` names. Its tasks record their runs in `$RUNS`.

As a program, it is the app's producer. For each line `FUNCTION NAME` of its input, it calls that function
and prints the accepted tasks as JSON: their names, ids and expected results.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from celery import Celery, chord

app = Celery("importapp")
app.conf.update(json.loads(os.environ["OLD_SETTINGS"]), task_default_queue="default", task_acks_late=True)
RUNS = Path(os.environ["RUNS"])
SIDE = "new" if "CLUSTERKIT_CONFIG" in os.environ else "old"
#: In seconds. Such a task waits in the delay queue of 2,048 s.
FAR = 4_000
Accepted = Iterator[tuple[str, str, Any]]


def record(name: str, due: float = 0) -> None:
    with RUNS.open("a") as file:
        file.write(json.dumps({"name": name, "side": SIDE, "early": time.time() < due}) + "\n")


@app.task(name="note")  # type: ignore[untyped-decorator]
def note(name: str, due: float = 0) -> str:
    record(name, due)
    return name


@app.task(name="flaky", bind=True)  # type: ignore[untyped-decorator]
def flaky(self: Any, name: str, due: float = 0) -> str:
    if not self.request.retries:
        raise self.retry(args=(name, time.time() + 3), countdown=3)
    record(name, due)
    return name


@app.task(name="join")  # type: ignore[untyped-decorator]
def join(parts: Any, name: str) -> Any:
    record(name)
    return parts


@app.task(name="held")  # type: ignore[untyped-decorator]
def held(name: str) -> str:
    """Run until the file ``name`` exists."""
    record(name)
    while SIDE == "old" and not RUNS.with_name(name).exists():
        time.sleep(0.05)
    return name


def hold(name: str) -> Accepted:
    yield name, held.delay(name).id, name


def far(name: str) -> Accepted:
    note.apply_async((name,), countdown=FAR)
    yield from ()


def mix(name: str) -> Accepted:
    """Send one of everything. The chord stays open, because no old worker consumes the queue `slow`."""
    for priority in (0, 5, 9):
        label = f"{name}.plain{priority}"
        yield label, note.apply_async((label,), priority=priority).id, label
    label = f"{name}.eta"
    yield label, note.apply_async((label, time.time() + 8), countdown=8, expires=FAR).id, label
    yield f"{name}.retry", flaky.delay(f"{name}.retry").id, f"{name}.retry"
    first, slow, last = (f"{name}.{part}" for part in ("first", "slow", "last"))
    # The first task of a chain carries no sign of the chord in its headers.
    header = [note.s(first), note.s(slow).set(queue="slow"), note.s(last) | join.s(f"{name}.link")]
    yield f"{name}.body", chord(header)(join.s(f"{name}.body")).id, [first, slow, last]


if __name__ == "__main__":
    for line in sys.stdin:
        function, argument = line.split()
        print(json.dumps(list(globals()[function](argument))), flush=True)  # noqa: T201
