"""Tasks for testing delivery guarantees. Many record each of their runs in the result store."""

from __future__ import annotations

import os
import signal
import time
from typing import Any

import celery
from celery import Celery
from celery.exceptions import Reject
from kombu.utils.imports import symbol_by_name

from clusterkit.runtime.core.store.connection import store_client

app = Celery("promises")
#: The memory that `grow` retains.
held: list[bytes] = []


class OwnTask(celery.Task):
    """A custom task base class that does not inherit from clusterkit's."""

    abstract = True

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Run the task through an overridden `__call__`, as many apps do."""
        return super().__call__(*args, **kwargs)


class UnprintableError(BaseException):
    """An exception that can be neither printed nor pickled."""

    def __init__(self) -> None:
        super().__init__(lambda: None)

    def __repr__(self) -> str:
        """Raise an error instead of returning text."""
        raise ValueError("this has no text")

    __str__ = __repr__


def record_run(task: celery.Task) -> None:
    """Append this process's pid to the task's list of runs."""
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
def many(length: int, *, raised: bool = False) -> str:
    """Return a string of ``length`` characters, or raise an error with that message."""
    if raised:
        raise ValueError("x" * length)
    return "x" * length


@app.task(bind=True)
def again(task: celery.Task, times: int = 1) -> int:
    """Retry ``times`` times (at most 3); return the number of retries."""
    if task.request.retries < times:
        raise task.retry(countdown=0)
    return int(task.request.retries)


@app.task(bind=True)
def lost_before(task: celery.Task, step: str, *, fails: bool = False) -> str:
    """Return ``step``, or raise it if ``fails``. The first run exits in the backend method ``step``."""
    record_run(task)
    if task.backend.client.llen(f"clusterkit:executions:{task.request.id}") == 1:
        assert hasattr(task.backend, step)
        setattr(task.backend, step, lambda *_, **__: os._exit(1))
    if fails:
        raise ValueError(step)
    return step


@app.task(bind=True)
def requeued(task: celery.Task, value: str) -> str:
    """Requeue the message on every first of two runs of this task id, and return ``value`` on the second."""
    record_run(task)
    if task.backend.client.llen(f"clusterkit:executions:{task.request.id}") % 2:
        raise Reject(requeue=True)
    return value


@app.task
def grow(mebibytes: int) -> int:
    """Allocate and retain ``mebibytes`` of memory; return the pid."""
    held.append(b"x" * (mebibytes * 2**20))
    return os.getpid()


app.task(name="promises.app.ignored", ignore_result=True)(echo.run)


def record_time(of: str) -> None:
    """Append the current time to the list of runs named ``of``."""
    started = time.time()
    with store_client(app.conf.clusterkit_cluster_file, retry_for=30) as store:
        store.rpush(f"clusterkit:executions:{of}", str(started))


app.task(name="promises.app.limited", rate_limit="60/m")(record_time)
app.task(name="promises.app.limited_together", rate_limit="60/m", clusterkit_rate_limit_per_cluster=True)(
    record_time
)


@app.task(bind=True)
def sleep_once(task: celery.Task, seconds: float) -> str:
    """Sleep for ``seconds``, unless the message is redelivered."""
    record_run(task)
    if task.request.delivery_info["redelivered"]:
        return "delivered again"
    time.sleep(seconds)
    return "slept to the end"


@app.task(bind=True)
def crash_once(task: celery.Task) -> str:
    """Kill this process, unless the message is redelivered."""
    if not task.request.delivery_info["redelivered"]:
        os.kill(os.getpid(), signal.SIGKILL)
    return "delivered again"


@app.task(bind=True)
def hold(task: celery.Task, gate: str, fails: bool = False) -> str:
    """Block until a test creates the key ``gate`` in the result store. Then fail, if ``fails`` is set."""
    record_run(task)
    with store_client(app.conf.clusterkit_cluster_file, retry_for=30) as store:
        while not store.exists(f"clusterkit:executions:{gate}"):
            time.sleep(0.2)
    if fails:
        raise LookupError(f"opened: {gate}")
    return "finished"


@app.task
def requeue() -> None:
    """Reject the message so that it is delivered again, every time."""
    raise Reject(requeue=True)


def fail(task: celery.Task, what: str) -> None:
    """Raise the exception class ``what``, given as ``module:name``."""
    record_run(task)
    raise symbol_by_name(what)


app.task(bind=True, name="promises.app.fail")(fail)
app.task(bind=True, name="promises.app.fail_in_own_class", base=OwnTask)(fail)


def fail_until(task: celery.Task, gate: str, values: list[str]) -> list[str]:
    """Return ``values`` if the key ``gate`` is in the result store. Otherwise empty that list, and fail."""
    record_run(task)
    if task.backend.client.exists(f"clusterkit:executions:{gate}"):
        return values
    values.clear()
    raise LookupError(f"closed: {gate}")


def read_option(task: celery.Task, *_results: Any, gate: str = "", retry: bool = False) -> str:
    """Return the custom option ``job`` of the call. With a ``gate``, first fail as `fail_until` does."""
    if retry and not task.request.retries:
        raise task.retry(countdown=0)
    if gate:
        fail_until(task, gate, [])
    return repr(task.request.properties.get("job"))


app.task(bind=True, name="promises.app.read_option")(read_option)
app.task(bind=True, name="promises.app.read_option_dead", acks_on_failure=False)(read_option)

_VARIANTS: dict[str, dict[str, Any]] = {
    "fail_until": {},
    "fail_until_acked_early": {"acks_late": False},
    "fail_until_ignored": {"ignore_result": True},
    "fail_until_retried": {"autoretry_for": (LookupError,), "max_retries": 1, "default_retry_delay": 0},
    "fail_until_expected": {"throws": LookupError},
    "fail_until_dead": {"acks_on_failure": False},
}
for name, options in _VARIANTS.items():
    app.task(bind=True, name=f"promises.app.{name}", **options)(fail_until)
