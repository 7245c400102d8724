"""Tasks that block their process or start subprocesses. Each run appends its id to the file `$RUNS`."""

from __future__ import annotations

import asyncio
import ctypes
import os
import signal
import subprocess
import time
from pathlib import Path
from typing import Any

from celery import Celery, signals

from clusterkit.runtime import configure

app = configure(Celery("blockingapp"))


@signals.task_prerun.connect  # type: ignore[untyped-decorator]
def record(task_id: str, **_: Any) -> None:
    with Path(os.environ["RUNS"]).open("a", encoding="utf-8") as file:
        file.write(f"{task_id}\n")


def block_until(path: str) -> None:
    while not Path(path).exists():
        ctypes.CDLL(None).usleep(100_000)


@app.task(name="block", clusterkit_concurrency_limit=10)  # type: ignore[untyped-decorator]
def block(path: str) -> None:
    """Wait for the file ``path`` in C code, as a database driver waits for its reply."""
    block_until(path)


@app.task(name="block_async")  # type: ignore[untyped-decorator]
async def block_async(path: str) -> None:
    block_until(path)


@app.task(name="hold_gil")  # type: ignore[untyped-decorator]
def hold_gil(seconds: int) -> None:
    ctypes.PyDLL(None).sleep(seconds)


@app.task(name="detach")  # type: ignore[untyped-decorator]
def detach() -> int:
    """Start a process with its own session and environment, and without a parent. Return its id."""
    command = ["/bin/sh", "-c", "/bin/sleep 600 >/dev/null & echo $!"]
    return int(subprocess.check_output(command, env={}, start_new_session=True))


@app.task(name="convert")  # type: ignore[untyped-decorator]
def convert(path: str, *, ignore_sigterm: bool = False) -> bool:
    """Write the ids of this process and of a converter to ``path``, and wait.

    A second run returns whether the first run's converter still runs.
    """
    if Path(path).exists():
        try:
            return ") S " in Path(f"/proc/{Path(path).read_text().split()[1]}/stat").read_text()
        except OSError:
            return False
    if ignore_sigterm:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
    Path(path).write_text(f"{os.getpid()} {detach()}")
    time.sleep(600)
    return True


@app.task(name="convert_async")  # type: ignore[untyped-decorator]
async def convert_async(path: str) -> None:
    """Like the first run of `convert`."""
    converter = await asyncio.create_subprocess_exec("/bin/sleep", "600", start_new_session=True)
    await asyncio.to_thread(Path(path).write_text, f"{os.getpid()} {converter.pid}")
    await converter.wait()


@app.task(name="convert_and_wait")  # type: ignore[untyped-decorator]
def convert_and_wait(path: str) -> None:
    """Like the first run of `convert`, but wait for the converter even after an exception."""
    with subprocess.Popen(["/bin/sleep", "600"]) as converter:
        Path(path).write_text(f"{os.getpid()} {converter.pid}")
        time.sleep(600)
