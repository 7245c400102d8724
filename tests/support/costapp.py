"""An app with three tasks that leak memory, and others that only look as if they do."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import time
from typing import Any

from celery import Celery

from clusterkit.runtime import configure

app: Any = configure(Celery("costapp"))
#: The bytes that `resize` leaks, the number of small strings that `index` leaks, and `price`'s CPU seconds.
LEAK, WORDS, BUSY = 100_000, 500, 0.02
kept: list[Any] = []


@app.task(name="shop.resize")  # type: ignore[untyped-decorator]
def resize() -> None:
    kept.append(b"x" * LEAK)


@app.task(name="shop.index")  # type: ignore[untyped-decorator]
def index() -> None:
    kept.append([f"{number:050}" for number in range(WORDS)])


@app.task(name="shop.render")  # type: ignore[untyped-decorator]
def render() -> str:
    """Raise the process's peak memory, leave garbage with a cycle, and return a large result."""
    pages: list[Any] = [b"x" * LEAK for _ in range(40)]
    pages.append(pages)
    return "x" * LEAK


@app.task(name="shop.price")  # type: ignore[untyped-decorator]
def price() -> None:
    end = time.thread_time() + BUSY
    while time.thread_time() < end:
        pass


@app.task(name="shop.convert")  # type: ignore[untyped-decorator]
def convert() -> None:
    subprocess.run([sys.executable, "-Sc", f"import time\nwhile time.process_time() < {BUSY}: 0"], check=True)


@app.task(name="shop.charge")  # type: ignore[untyped-decorator]
def charge() -> None:
    """Leak in a failed run, which is never sampled."""
    kept.append(b"x" * 500 * LEAK)
    raise ValueError("declined")


@app.task(name="shop.notify")  # type: ignore[untyped-decorator]
async def notify() -> None:
    await asyncio.sleep(BUSY)
