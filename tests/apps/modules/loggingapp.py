"""An app whose tasks log and print lines with their own number, and then end in the way that is asked."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import time
from pathlib import Path
from typing import Any

from celery import Celery
from celery.utils.log import get_task_logger

app = Celery("loggingapp")
logger = get_task_logger(__name__)


def _arrive() -> None:
    with Path(os.environ["RUNS"]).open("a") as runs:
        runs.write(".")


def _is_early(together: int) -> bool:
    return Path(os.environ["RUNS"]).stat().st_size < together


def _finish(number: int) -> None:
    logging.getLogger("library").warning("library of <%d>", number)
    print(f"print of <{number}>")  # noqa: T201
    raise LookupError(number)


@app.task(name="fail_together")  # type: ignore[untyped-decorator]
def fail_together(number: int, together: int) -> None:
    """Log, wait until ``together`` tasks have logged, log again and fail."""
    logger.info("start of <%d>", number)
    _arrive()
    while _is_early(together):
        time.sleep(0.1)
    _finish(number)


@app.task(name="fail_together_async")  # type: ignore[untyped-decorator]
async def fail_together_async(number: int, together: int) -> None:
    await asyncio.to_thread(logger.info, "start of <%d>", number)
    _arrive()
    while _is_early(together):  # noqa: ASYNC110
        await asyncio.sleep(0.1)
    _finish(number)


@app.task(name="login", bind=True)  # type: ignore[untyped-decorator]
def login(task: Any, ending: str, password: str = "", **options: Any) -> str:
    """Repeat the secrets in the log, in the file `$RUNS.real`, and in the error or the result."""
    repeated = f"{password} {options.get('account', {}).get('iban')}"
    logger.info("trying %s", repeated)
    with Path(f"{os.environ['RUNS']}.real").open("a") as real:
        real.write(f"{ending} {task.request.retries} {repeated}\n")
    if ending == "retries" and not task.request.retries:
        raise task.retry(exc=PermissionError(repeated), countdown=0)
    if ending == "dies" and not task.request.delivery_info["redelivered"]:
        os.kill(os.getpid(), signal.SIGKILL)
    if ending == "hangs":
        time.sleep(600)
    if ending in {"fails", "retries"}:
        raise PermissionError(repeated)
    return repeated


@app.task(name="login_async")  # type: ignore[untyped-decorator]
async def login_async(_ending: str, password: str = "") -> None:
    logger.info("trying %s None", password)
    await asyncio.sleep(600)


@app.task(name="plant")  # type: ignore[untyped-decorator]
def plant(label: str, password: str, dsn: str, **options: Any) -> str:
    """Repeat the secret in `place`, with `padding`, in the log and in the error or the result."""
    place, padding = options["place"], options["padding"]
    secret = {
        "argument": password,
        "url": dsn,
        "nested": options["account"]["api_key"],
        "variable": os.environ["PLANTED"],
        "fetched": f"https://example.org/?token={os.environ['FETCHED']}",
    }[place]
    text = f"{'x' * padding[0]}/{secret} {'y' * padding[1]}"
    logger.info("%s", text)
    if label.startswith("fails"):
        raise LookupError(text)
    return text


@app.task(name="push")  # type: ignore[untyped-decorator]
def push(devices: list[dict[str, Any]]) -> None:
    """Quote the tokens in an error, without their key."""
    _arrive()
    raise ValueError(f"bad input: {[device['device_token'] for device in devices]}")
