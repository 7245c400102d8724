"""Tasks that note each of their runs in the result store, whatever becomes of them."""

from __future__ import annotations

import os
import time
from typing import Any

import celery
from celery import Celery
from celery.exceptions import Reject
from kombu.utils.imports import symbol_by_name

from clusterkit.runtime import configure
from clusterkit.runtime._store.connection import store_client

app = configure(Celery("promises"))
#: What `grow` keeps.
held: list[bytes] = []


class OwnTask(celery.Task):
    """A class as an app has it that knows nothing of the kit."""

    abstract = True

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Run the task with something of the app's own around it."""
        return super().__call__(*args, **kwargs)


class UnprintableError(BaseException):
    """Can neither be printed nor sent to another process."""

    def __init__(self) -> None:
        super().__init__(lambda: None)

    def __repr__(self) -> str:
        """Fail."""
        raise ValueError("this has no text")

    __str__ = __repr__


def note(task: celery.Task) -> None:
    """Append the process to the list of the task's runs."""
    with store_client(app.conf.clusterkit_cluster_file, retry_for=30) as store:
        store.rpush(f"clusterkit:executions:{task.request.id}", os.getpid())


@app.task
def echo(value: Any = None) -> Any:
    """Return ``value``."""
    return value


@app.task
def sleep(seconds: float) -> float:
    """Wait ``seconds``; return them."""
    time.sleep(seconds)
    return seconds


@app.task
def many(letters: int, *, raised: bool = False) -> str:
    """Return so many letters, or raise an error that says them."""
    if raised:
        raise ValueError("x" * letters)
    return "x" * letters


@app.task(bind=True)
def again(task: celery.Task, times: int = 1) -> int:
    """Ask so many ``times`` to be run again, at most 3; return how often it has."""
    if task.request.retries < times:
        raise task.retry(countdown=0)
    return int(task.request.retries)


@app.task(bind=True)
def lost_before(task: celery.Task, step: str, *, fails: bool = False) -> str:
    """Return or raise ``step``, a method of the result backend: the first run's process ends just there."""
    note(task)
    if task.backend.client.llen(f"clusterkit:executions:{task.request.id}") == 1:
        assert hasattr(task.backend, step)
        setattr(task.backend, step, lambda *_, **__: os._exit(1))
    if fails:
        raise ValueError(step)
    return step


@app.task(bind=True)
def requeued(task: celery.Task, value: str) -> str:
    """Requeue the message on every first of two runs of this task id, and return ``value`` on the second."""
    note(task)
    if task.backend.client.llen(f"clusterkit:executions:{task.request.id}") % 2:
        raise Reject(requeue=True)
    return value


@app.task
def grow(mebibytes: int) -> int:
    """Keep so much memory in this process from now on; return its number."""
    held.append(b"x" * (mebibytes * 2**20))
    return os.getpid()


app.task(name="promises.app.ignored", ignore_result=True)(echo.run)


def note_time(of: str) -> None:
    """Note when this began, among the runs ``of`` a test."""
    began = time.time()
    with store_client(app.conf.clusterkit_cluster_file, retry_for=30) as store:
        store.rpush(f"clusterkit:executions:{of}", str(began))


app.task(name="promises.app.limited", rate_limit="60/m")(note_time)
app.task(name="promises.app.limited_together", rate_limit="60/m", rate_limit_per_cluster=True)(note_time)


@app.task(bind=True)
def sleep_once(task: celery.Task, seconds: float) -> str:
    """Wait ``seconds``, but not when the message is delivered again."""
    note(task)
    if task.request.delivery_info["redelivered"]:
        return "delivered again"
    time.sleep(seconds)
    return "slept to the end"


@app.task(bind=True)
def hold(task: celery.Task, gate: str) -> str:
    """Wait until a test has opened the gate."""
    note(task)
    with store_client(app.conf.clusterkit_cluster_file, retry_for=30) as store:
        while not store.exists(f"clusterkit:executions:{gate}"):
            time.sleep(0.2)
    return "ended"


@app.task
def requeue() -> None:
    """Reject the message so that it is delivered again, every time."""
    raise Reject(requeue=True)


def fail(task: celery.Task, what: str) -> None:
    """Raise ``what``, a class as ``module:name``."""
    note(task)
    raise symbol_by_name(what)


app.task(bind=True, name="promises.app.fail")(fail)
app.task(bind=True, name="promises.app.fail_in_own_class", base=OwnTask)(fail)
