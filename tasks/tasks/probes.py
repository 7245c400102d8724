"""Tasks for testing a cluster: echo, sleep, fail, crash, allocate memory and describe the process."""

from __future__ import annotations

import json
import mmap
import multiprocessing
import os
import signal
import time
from typing import Annotated, Any

from pydantic import AfterValidator, Field, JsonValue

from tasks.app import app
from tasks.checks import checked
from tasks.process import describe

MAX_ECHO_BYTES = 64 * 1024
MAX_SECONDS = 3600
MAX_MEBIBYTES = 4096
MEBIBYTE = 1024 * 1024


def _short(value: Any) -> Any:
    size = len(json.dumps(value))
    if size > MAX_ECHO_BYTES:
        raise ValueError(f"the value should be at most {MAX_ECHO_BYTES} bytes of JSON (it is {size})")
    return value


Seconds = Annotated[float, Field(ge=0, le=MAX_SECONDS, allow_inf_nan=False)]
ShortJson = Annotated[JsonValue, AfterValidator(_short)]


@app.task
@checked
def echo(value: ShortJson = None) -> JsonValue:
    """Return ``value`` unchanged. It can be any JSON value of at most 64 KiB."""
    return value


@app.task
def process() -> dict[str, str]:
    """Return what a task's process inherits and is denied, such as its umask, limits and writable folders."""
    return describe()


@app.task
@checked
def sleep(seconds: Seconds) -> float:
    """Sleep for `seconds` (at most 3600) and return that number."""
    time.sleep(seconds)
    return seconds


@app.task
@checked
def fail(message: Annotated[str, Field(max_length=1000)] = "failed on request") -> None:
    """Raise `RuntimeError(message)`, without a retry."""
    raise RuntimeError(message)


@app.task
@checked
def crash(*, again: bool = False, force: bool = False) -> str:
    """Kill this process with SIGKILL, as the out-of-memory killer would.

    The broker redelivers the task, which then succeeds. With `again`, every delivery crashes until RabbitMQ
    dead-letters the message at its delivery limit. Outside a prefork pool, the signal would kill the whole
    worker, so there the task raises `RuntimeError` instead, unless `force` is true.
    """
    if crash.request.delivery_info and crash.request.delivery_info.get("redelivered") and not again:
        return "delivered again, so not killed again"
    if not (force or _in_pool_child()):
        message = (
            "crash refused: this process is a whole worker node, not a prefork pool's child; "
            "pass force=true to kill it anyway"
        )
        raise RuntimeError(message)
    os.kill(os.getpid(), signal.SIGKILL)
    return "unreachable"


@app.task
@checked
def allocate(
    mebibytes: Annotated[int, Field(ge=1, le=MAX_MEBIBYTES)],
    seconds: Annotated[float, Field(ge=0, le=600, allow_inf_nan=False)] = 1.0,
) -> int:
    """Hold `mebibytes` (at most 4096) of resident memory for `seconds` (at most 600); return `mebibytes`."""
    block = bytearray(mebibytes * MEBIBYTE)
    # A page becomes resident only when it is written to.
    pages = range(0, len(block), mmap.PAGESIZE)
    block[:: mmap.PAGESIZE] = b"\x01" * len(pages)
    time.sleep(seconds)
    return mebibytes


def _in_pool_child() -> bool:
    return multiprocessing.current_process().name != "MainProcess"
