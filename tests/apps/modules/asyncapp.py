"""An app with `async def` tasks. `hang` leaves files in the working directory."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from typing import Any

from celery import Celery

app = Celery("asyncapp")


@app.task(bind=True, name="again", autoretry_for=(OSError,), default_retry_delay=0)  # type: ignore[untyped-decorator]
async def again(task: Any) -> list[Any]:
    """Retry in both ways, then return this task's id, its retries, and the ids of its process and loop."""
    await asyncio.sleep(0.01)
    if task.request.retries == 0:
        raise task.retry(countdown=0)
    if task.request.retries == 1:
        raise OSError
    return [task.request.id, task.request.retries, os.getpid(), id(asyncio.get_running_loop())]


@app.task(bind=True, name="replaced")  # type: ignore[untyped-decorator]
async def replaced(task: Any, value: Any) -> None:
    """Replace this task with one that returns ``value``."""
    await asyncio.to_thread(task.replace, echo.s(value).set(queue=task.request.delivery_info["routing_key"]))


@app.task(name="echo")  # type: ignore[untyped-decorator]
async def echo(value: Any) -> Any:
    """Return ``value``."""
    return value


@app.task(bind=True, name="hang", acks_on_timeout=False)  # type: ignore[untyped-decorator]
async def hang(task: Any) -> str:
    """Wait until cancelled, unless this is a redelivery."""
    if task.request.delivery_info["redelivered"]:
        return "delivered again"
    try:
        Path(f"started-{task.request.id}").touch()  # noqa: ASYNC240 - takes microseconds
        await asyncio.Event().wait()
    finally:
        Path(f"cancelled-{task.request.id}").touch()  # noqa: ASYNC240
    return "unreachable"


@app.task(name="wait_for")  # type: ignore[untyped-decorator]
async def wait_for(name: str) -> str:
    """Return once the file ``name`` exists."""
    while not Path(name).exists():  # noqa: ASYNC110, ASYNC240
        await asyncio.sleep(0.05)
    return "released"
