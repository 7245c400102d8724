"""An app whose last header task stops at a chosen step after its return. `$RUNS` records what happens."""

from __future__ import annotations

import os
import time
from contextvars import ContextVar
from pathlib import Path
from typing import Any

from celery import Celery, signals

app = Celery("lostchordapp")
app.conf.result_chord_expires = int(os.environ.get("CHORD_EXPIRES", "0")) or None
app.conf.task_routes = {"body": {"queue": "io"}}
app.conf.task_serializer = app.conf.result_serializer = os.environ.get("SERIALIZER", "json")
app.conf.accept_content = ["json", app.conf.task_serializer]
RUNS = Path(os.environ["RUNS"])
#: The request that this process or greenlet runs. An error callback hides it from `current_task`.
_request: ContextVar[Any] = ContextVar("request")


class LeakError(BaseException):
    """On prefork, stands for a `gevent.Timeout` that the task has not cancelled."""


def _record(text: str) -> None:
    with RUNS.open("a", encoding="utf-8") as runs:
        runs.write(f"{text}\n")


def _reach(step: str) -> None:
    """Stop here if this is the ``step`` of the running header task, and its first delivery."""
    request = _request.get(None)
    if not request or request.task != "last" or request.delivery_info["redelivered"]:
        return
    cell, wanted = request.args[:2]
    if step != wanted or request.get("has_stopped"):
        return
    request.has_stopped = True
    _record(f"stopped {cell} {os.getpid()}")
    if request.kwargs["leaks"]:
        if "gevent" in os.environ["POOL"]:
            import gevent  # noqa: PLC0415 - only this pool has it

            gevent.Timeout(0.1).start()
        else:
            raise LeakError
    time.sleep(3_600)


@app.task(name="first")  # type: ignore[untyped-decorator]
def first() -> int:
    return 1


@app.task(name="last", bind=True)  # type: ignore[untyped-decorator]
def last(task: Any, _cell: str, _step: str, *, fails: bool, leaks: bool) -> int:
    """Return once `first` is counted. A second run succeeds, which must not undo a failed chord."""
    backend, request = task.backend, task.request
    while not (
        request.delivery_info["redelivered"]
        or backend.client.exists(backend.get_key_for_group(request.group, ".d"))
    ):
        time.sleep(0.05)
    if fails and not request.delivery_info["redelivered"]:
        raise ValueError("as intended")
    return 2


@app.task(name="body", bind=True)  # type: ignore[untyped-decorator]
def body(task: Any, results: list[int], cell: str, extra: Any) -> None:
    _record(f"ended {cell} body {results} {extra!r} {task.request.delivery_info['routing_key']}")


@app.task(name="errback")  # type: ignore[untyped-decorator]
def errback(_request: Any, _error: Exception, _traceback: Any, cell: str) -> None:
    """Celery calls this in the process that fails the chord."""
    _reach("counted")
    _record(f"ended {cell} errback")
    _reach("sent")


def _stop_before(owner: Any, method: str, step: str) -> None:
    inner = getattr(owner, method)

    def call(*args: Any, **options: Any) -> Any:
        # A success is counted together with its result, so only a failure has a step in between.
        if step != "stored" or args[2] != "SUCCESS":
            _reach(step)
        return inner(*args, **options)

    setattr(owner, method, call)


@signals.worker_init.connect  # type: ignore[untyped-decorator]
def _add_steps(**_: Any) -> None:
    backend = type(app.backend)
    _stop_before(backend, "mark_as_done", "returned")
    _stop_before(backend, "mark_as_failure", "returned")
    _stop_before(backend, "on_chord_part_return", "stored")


signals.task_prerun.connect(lambda task, **_: _request.set(task.request), weak=False)
signals.before_task_publish.connect(lambda **_: _reach("counted"), sender="body", weak=False)
signals.after_task_publish.connect(lambda **_: _reach("sent"), sender="body", weak=False)
signals.task_postrun.connect(lambda **_: _reach("closed"), weak=False)
