"""Tasks that stay on one line until the test releases them. Each run appends its id to `$RUNS`.

A comment names each of those lines. The file `ID.released` beside `$RUNS` releases a task, or a byte in the
FIFO `ID.gate` if it waits in C code.
"""

from __future__ import annotations

import asyncio
import ctypes
import os
import select
import struct
import threading
import time
from pathlib import Path
from typing import Any

from celery import Celery

app = Celery("stuckapp")
app.conf.worker_lost_wait = 0.5


def begin(task: Any) -> Path:
    with Path(os.environ["RUNS"]).open("a") as runs:
        runs.write(f"{task.request.id}\n")
    return Path(os.environ["RUNS"]).with_name(f"{task.request.id}.released")


def release_later(gate: Path, lock: Any) -> None:
    while not gate.exists():
        time.sleep(0.05)
    lock.release()


@app.task(bind=True, name="deadlock")  # type: ignore[untyped-decorator]
def deadlock(task: Any, secret: str = "") -> str:
    lock = threading.Lock()
    lock.acquire()
    threading.Thread(target=release_later, args=(begin(task), lock), daemon=True).start()
    lock.acquire()  # deadlock
    return "done"


@app.task(bind=True, name="spin")  # type: ignore[untyped-decorator]
def spin(task: Any) -> str:
    gate = begin(task)
    while not gate.exists():
        sum(range(3_000_000))  # spin
        time.sleep(0.001)
    return "done"


def poll(task: Any, library: ctypes.CDLL) -> str:
    """Wait in a system call that fails if this thread gets any signal, even with `SA_RESTART`."""
    fifo = os.open(begin(task).with_suffix(".gate"), os.O_RDWR)
    wanted = ctypes.create_string_buffer(struct.pack("ihh", fifo, select.POLLIN, 0))
    ready = library.poll(wanted, 1, -1)  # poll
    os.close(fifo)
    return "done" if ready == 1 else "interrupted"


@app.task(bind=True, name="wait_in_c")  # type: ignore[untyped-decorator]
def wait_in_c(task: Any) -> str:
    return poll(task, ctypes.CDLL(None))


@app.task(bind=True, name="hold_gil")  # type: ignore[untyped-decorator]
def hold_gil(task: Any) -> str:
    return poll(task, ctypes.PyDLL(None))


@app.task(bind=True, name="async_deadlock")  # type: ignore[untyped-decorator]
async def async_deadlock(task: Any, secret: str = "") -> str:
    gate = begin(task)

    async def inner() -> None:
        while not gate.exists():  # noqa: ASYNC110 - another process releases it
            await asyncio.sleep(0.2)  # async_deadlock

    await inner()
    return "done"


@app.task(bind=True, name="async_spin")  # type: ignore[untyped-decorator]
async def async_spin(task: Any) -> str:
    gate = begin(task)

    async def child() -> None:
        while not gate.exists():
            sum(range(3_000_000))  # async_spin
            await asyncio.sleep(0)

    await asyncio.gather(child())
    return "done"


@app.task(bind=True, name="churn")  # type: ignore[untyped-decorator]
def churn(task: Any, threads: int) -> str:
    """Create and drop frames in several threads, between C calls that hold the GIL for about a second."""
    gate = begin(task)

    def descend(depth: int) -> int:
        return sum(descend(depth - 1) for _ in range(2)) if depth else 1

    def work() -> None:
        while not gate.exists():
            descend(12)
            time.sleep(0.001)

    for _ in range(threads):
        threading.Thread(target=work, daemon=True).start()
    while not gate.exists():
        sum(range(50_000_000))
        descend(14)
    return "done"


@app.task(bind=True, name="leak")  # type: ignore[untyped-decorator]
def leak(task: Any) -> str:
    gate = begin(task)
    if not task.request.delivery_info["redelivered"]:
        gate.with_name("pid").write_text(str(os.getpid()))
        hoard = b"x" * 200 * 2**20
        while hoard:
            time.sleep(0.05)
    return "done"


@app.task(bind=True, name="short")  # type: ignore[untyped-decorator]
def short(task: Any) -> str:
    begin(task)
    return "done"
