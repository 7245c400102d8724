"""Tasks that resist `revoke(terminate=True)`. Each runs until the file `release-ID` exists."""

from __future__ import annotations

import asyncio
import os
import signal
import sqlite3
import time
from pathlib import Path
from typing import Any

from celery import Celery

app = Celery("stubbornapp")


def _mark(event: str, task_id: str) -> None:
    Path(f"{event}-{task_id}").write_text(str(os.getpid()))


@app.task(name="resist", bind=True)  # type: ignore[untyped-decorator]
def resist(task: Any, how: str) -> str:
    task_id, caught = task.request.id, None
    if how == "ignores":
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
    if how == "blocks in C":
        holder, waiter = (sqlite3.connect(f"{task_id}.db", timeout=3_000) for _ in range(2))
        holder.execute("BEGIN IMMEDIATE")
        _mark("started", task_id)
        waiter.execute("BEGIN IMMEDIATE")
    while not Path(f"release-{task_id}").exists():
        try:
            _mark("started", task_id)
            time.sleep(0.05)
        except BaseException as error:  # noqa: BLE001 - as a careless task does
            caught = error
            _mark("caught", task_id)
            if how == "returns":
                break
    if caught and how == "cleans up":
        raise caught
    return "finished"


@app.task(name="resist_async", bind=True)  # type: ignore[untyped-decorator]
async def resist_async(task: Any, _how: str) -> None:
    task_id = task.request.id
    _mark("started", task_id)
    while not Path(f"release-{task_id}").exists():  # noqa: ASYNC240
        try:
            await asyncio.sleep(0.05)
        except asyncio.CancelledError:
            _mark("caught", task_id)


@app.task(name="echo")  # type: ignore[untyped-decorator]
def echo(value: str) -> str:
    return value
