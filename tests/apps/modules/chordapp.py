"""An app that keeps its results in django-celery-results. Its tasks record their runs in the file `$RUNS`.

It has no settings module, so Celery's Django fixup does not close the connections that a process inherits.
"""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path
from typing import Any

import dj_database_url
import django
from celery import Celery, chord, signals
from django.conf import settings
from django.db import connection

settings.configure(INSTALLED_APPS=["django_celery_results"], DATABASES={"default": dj_database_url.config()})
django.setup()
app = Celery("chordapp", backend="django-db")
RUNS = Path(os.environ["RUNS"])


def start() -> None:
    """Send a chord whose first header task is delivered twice while the other one runs."""
    header = [app.signature(name, immutable=True) for name in ("twice", "slow")]
    (app.signature("first") | chord(header, app.signature("body"), app=app)).delay()


def first() -> None:
    """Start the chord, as the previous step of a chain."""


def twice() -> int:
    return 1


def slow() -> int:
    while RUNS.read_text().count("twice") < 2:
        time.sleep(0.05)
    return 2


def body(numbers: list[int]) -> int:
    return sum(numbers)


for function in (start, first, twice, slow, body):
    app.task(name=function.__name__)(function)


@signals.task_postrun.connect  # type: ignore[untyped-decorator]
def record(task: Any, retval: Any, **_: Any) -> None:
    """Record a run, which the chord has counted by now. The first run of `twice` is never acknowledged."""
    with RUNS.with_name("sessions").open("a") as sessions:
        sessions.write(f"{connection.connection.info.backend_pid} {os.getpid()}\n")
    with RUNS.open("a") as runs:
        runs.write(f"{task.name}={retval}\n")
    if task.name == "twice" and not task.request.delivery_info["redelivered"]:
        os.kill(os.getpid(), signal.SIGKILL)


@signals.before_task_publish.connect  # type: ignore[untyped-decorator]
def die_once(sender: str, **_: Any) -> None:
    """Kill the first process that is about to send the chord's header, and the first to send its body."""
    if mark := {"twice": "opening", "body": "closing"}.get(sender):
        with RUNS.open("a") as runs:
            runs.write(f"{mark}\n")
        if RUNS.read_text().count(mark) == 1:
            os.kill(os.getpid(), signal.SIGKILL)
