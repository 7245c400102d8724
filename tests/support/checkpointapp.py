"""An app whose tasks have checkpoints. They record what they do in the file named after their id.

A loop is slow until the file `go-ID` exists, so that a test can interrupt it as often as it needs.
"""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from celery import Celery, Task, current_task

from clusterkit.runtime import checkpoint

app = Celery("checkpointapp")
ITEMS = 10_000
PAUSE = 0.05


def record(what: object) -> None:
    request = current_task.request
    with Path(request.id).open("a", encoding="utf-8") as file:
        file.write(f"{what} {request.hostname} {request.retries}\n")


def is_held() -> bool:
    return not Path(f"go-{current_task.request.id}").exists()


class Recording(Task):
    """Records the calls of its handlers."""

    def after_return(self, status: str, *_: Any) -> None:
        record(status)

    def on_retry(self, *_: Any) -> None:
        record("RETRY")


def first() -> str:
    record("first")
    return "kept"


def work(number: int) -> None:
    record(number)
    time.sleep(PAUSE * is_held())


def count(*_: Any) -> str:
    record("run")
    result = checkpoint.once("first", first)
    try:
        checkpoint.each("numbers", range(ITEMS), work)
    except Exception:  # noqa: BLE001 - must not see an interruption
        record("swallowed")
    return result


app.task(count, name="count", base=Recording, autoretry_for=(Exception,))
app.task(count, name="alone", base=Recording, clusterkit_concurrency_limit=1)


async def after(cursor: int) -> AsyncIterator[int]:
    for number in range(cursor + 1, ITEMS):
        yield number


@app.task(name="count_async", base=Recording)  # type: ignore[untyped-decorator]
async def count_async() -> str:
    async def begin() -> str:
        return first()

    async def awork(number: int) -> None:
        record(number)
        await asyncio.sleep(PAUSE * is_held())

    record("run")
    result = await checkpoint.aonce("first", begin)
    async with asyncio.TaskGroup() as group:  # wraps the interruption in an exception group
        group.create_task(checkpoint.aeach("numbers", after, awork, start=-1, cursor=int, total=ITEMS))
    return result


@app.task(name="crash")  # type: ignore[untyped-decorator]
def crash(steps: int) -> None:
    """Finish one more step in each run, then kill the process. After ``steps``, make no more progress."""
    for number in range(steps):
        finished: list[int] = []
        checkpoint.once(f"step {number}", finished.append, number)
        if finished:
            record(number)
            os.kill(os.getpid(), signal.SIGKILL)
    if is_held():
        checkpoint.once("poison", os.kill, os.getpid(), signal.SIGKILL)
    checkpoint.once("poison", record, "cured")


@app.task(name="flaky", bind=True)  # type: ignore[untyped-decorator]
def flaky(task: Any) -> None:
    """Retry at the fourth item, and fail at the seventh. The file `renamed` acts as a new release."""

    def attempt(number: int) -> None:
        if number == 3 and not task.request.retries:
            raise task.retry(countdown=0)
        if number == 6 and is_held():
            raise LookupError(number)
        record(number)

    checkpoint.each("new" if Path("renamed").exists() else "old", range(10), attempt)


@app.task(name="guarded")  # type: ignore[untyped-decorator]
def guarded() -> None:
    """Do nothing unless the file `unclaimed` exists."""
    if Path("unclaimed").exists():
        Path("unclaimed").unlink()
        count()


@app.task(name="untidy")  # type: ignore[untyped-decorator]
def untidy() -> None:
    try:
        count()
    finally:
        if is_held():
            raise ConnectionError


@app.task(name="stuck", clusterkit_stalled_after=1)  # type: ignore[untyped-decorator]
def stuck() -> None:
    def wait(number: int) -> None:
        while number and is_held():
            time.sleep(PAUSE)

    checkpoint.each("numbers", range(2), wait)


@app.task(name="echo")  # type: ignore[untyped-decorator]
def echo(value: Any) -> Any:
    record("run")
    return value
