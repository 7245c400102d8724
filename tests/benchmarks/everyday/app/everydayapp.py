"""The app of the benchmark `everyday`: ordinary Celery code, which does not import clusterkit.

Each run of a task appends its number to the file `$EVERYDAY_RUNS`. With `$EVERYDAY_DATABASE_PORT`, this
module is also the settings of a Django project.
"""

from __future__ import annotations

import asyncio
import functools
import os
import time
from typing import Any

from celery import Celery
from celery.utils.log import get_task_logger

if port := os.environ.get("EVERYDAY_DATABASE_PORT"):
    os.environ["DJANGO_SETTINGS_MODULE"] = __name__
    DATABASES = {
        "default": {
            "ENGINE": "django.db.backends.postgresql",
            "HOST": "127.0.0.1",
            "PORT": port,
            "NAME": "postgres",
            "USER": "postgres",
            "PASSWORD": "everyday",
            "CONN_MAX_AGE": 600,
        }
    }

#: Bytes per run in `$EVERYDAY_RUNS`.
RECORD = 8
app = Celery("everyday", broker=os.environ.get("EVERYDAY_VALKEY"), backend=os.environ.get("EVERYDAY_VALKEY"))
app.conf.task_default_queue = "default"
app.conf.clusterkit_callables = [__name__]
logger = get_task_logger(__name__)


@functools.cache
def _runs() -> int:
    return os.open(os.environ["EVERYDAY_RUNS"], os.O_WRONLY | os.O_APPEND)


def _record(number: int) -> None:
    os.write(_runs(), b"%7d\n" % number)


@functools.cache
def _item_model() -> Any:
    from django.db import models  # noqa: PLC0415 - only Django's node has set it up

    class Item(models.Model):  # noqa: DJ008
        id = models.IntegerField(primary_key=True)
        value = models.IntegerField()

        class Meta:
            app_label = "everyday"

    return Item


@app.task(name="increment")
def increment(number: int) -> int:
    _record(number)
    return number + 1


@app.task(name="nap")
def nap(number: int) -> int:
    time.sleep(0.01)
    _record(number)
    return number + 1


@app.task(name="count_rows")
def count_rows(number: int, rows: list[Any]) -> int:
    _record(number)
    return number + len(rows)


@functools.cache
def rows_of(size: int) -> list[dict[str, Any]]:
    """Return order lines whose JSON has about ``size`` bytes."""
    return [
        {
            "sku": f"{n * 7_919 % 10**8:08d}",
            "note": "Größe M, gift wrap",
            "tags": ["sale", n % 7],
            "net": 12.5,
        }
        for n in range(size // 100)
    ]


@app.task(name="list_rows")
def list_rows(number: int, size: int) -> list[Any]:
    _record(number)
    return [number, rows_of(size)]


@app.task(name="coroutine")
async def coroutine(number: int) -> int:
    await asyncio.sleep(0)
    _record(number)
    return number + 1


@app.task(name="run_coroutine")
def run_coroutine(number: int) -> int:
    """Stand in for `coroutine` on stock Celery, which cannot run it."""
    return int(asyncio.run(coroutine.run(number)))


@app.task(name="limited", clusterkit_concurrency_limit=2, clusterkit_concurrency_key="{tenant}")
def limited(number: int, tenant: int) -> int:
    del tenant
    _record(number)
    return number + 1


def call(name: str, arguments: list[Any]) -> Any:
    """Call the function of the task ``name``, for the executor."""
    return app.tasks[name].run(*arguments)


@app.task(name="total")
def total(numbers: list[int]) -> list[int]:
    """Return the length of ``numbers``, and a sum that depends on their order."""
    _record(-1)
    return [len(numbers), sum(position * number for position, number in enumerate(numbers))]


@app.task(name="retry_once", bind=True)
def retry_once(self: Any, number: int) -> int:
    _record(number)
    if not self.request.retries:
        raise self.retry(countdown=1)
    return number + 1


@app.task(name="fail")
def fail(number: int) -> None:
    _record(number)
    raise ValueError(number)


@app.task(name="log")
def log(number: int, lines: int) -> int:
    for line in range(lines):
        logger.info("step %d of order %d is done", line, number)
    _record(number)
    return number + 1


@app.task(name="query", queue="django")
def query(number: int) -> int:
    """Read one row. Its value is ``number`` + 1."""
    value = int(_item_model().objects.get(pk=number).value)
    _record(number)
    return value


@app.task(name="notify")
def notify(number: int, records: list[dict[str, Any]], ending: str = "") -> int:
    """Take many records. With an ``ending``, quote them in 20 log lines of 50 kB or in an error."""
    _record(number)
    if ending == "logs":
        text = repr(records)[:50_000]
        for _ in range(20):
            logger.info("sending %s", text)
    if ending == "error":
        raise ValueError(f"bad input: {records!r}")
    return number + len(records)
