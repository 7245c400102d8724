"""The same tasks twice: `def.NAME` are plain functions, and `async.NAME` are `async def` functions.

Each run, handler and error callback appends a JSON list to the file `$RUNS`, as does each published message.
A task's ``plan`` has an ``action``, and the number of attempts (``times``) that take it.
"""

from __future__ import annotations

import asyncio
import json
import os
import threading
import time
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

from celery import Celery, Task, signals
from celery.exceptions import Ignore, SoftTimeLimitExceeded

app = Celery("twinapp")
CHILDREN = 3


def record(*fields: Any) -> None:
    with Path(os.environ["RUNS"]).open("a") as runs:
        runs.write(json.dumps(fields) + "\n")


@signals.before_task_publish.connect  # type: ignore[untyped-decorator]
def published(headers: dict[str, Any], **_: Any) -> None:
    record("published", headers["id"])


@signals.task_postrun.connect  # type: ignore[untyped-decorator]
def finished(task_id: str, state: str, **_: Any) -> None:
    if state != "REJECTED":  # an async task at its hard limit; prefork kills the process instead
        record("finished", task_id)


class Recorded(Task):
    """Records the calls of its handlers."""

    autoretry_for = (ConnectionError,)
    acks_on_timeout = False
    max_retries = 2
    default_retry_delay = 0

    def before_start(self, task_id: str, *_: Any) -> None:
        """Wait for the previous attempt, whose state RETRY could otherwise overwrite this one's FAILURE."""
        line = json.dumps(["finished", task_id])
        while (
            self.request.retries and Path(os.environ["RUNS"]).read_text().count(line) < self.request.retries
        ):
            time.sleep(0.02)

    def on_success(self, result: Any, task_id: str, *_: Any) -> None:
        """Record the result."""
        record("on_success", task_id, result)

    def on_retry(self, error: Exception, task_id: str, *_: Any) -> None:
        """Record the error."""
        record("on_retry", task_id, type(error).__name__)

    def on_failure(self, error: Exception, task_id: str, *_: Any) -> None:
        """Record the error."""
        record("on_failure", task_id, type(error).__name__)


def begin(task: Task, inputs: Any, plan: dict[str, Any]) -> str:
    """Record a run, and return the action that it must take."""
    request = task.request
    record("run", request.id, request.retries, inputs)
    is_done = request.retries >= plan["times"]
    if plan.get("action") == "hard limit":
        is_done = request.delivery_info["redelivered"]
    return "return" if is_done else str(plan["action"])


def act(task: Task, action: str) -> None:
    """Take an action that does not wait."""
    if action.endswith("autoretry"):
        raise ConnectionError
    if action.endswith("retry"):
        raise task.retry(exc=TimeoutError(), soft_time_limit=None)
    if action == "raise":
        raise KeyError
    if action == "ignore":
        raise Ignore


def replacement(task: Task) -> Any:
    queue = task.request.delivery_info["routing_key"]
    return app.signature(task.name, ["replaced"], {"plan": {"times": 0}}, queue=queue, soft_time_limit=None)


def plain_step(task: Task, *inputs: Any, plan: dict[str, Any]) -> Any:
    try:
        action = begin(task, inputs, plan)
        if "limit" in action:
            threading.Event().wait()
    except SoftTimeLimitExceeded:
        if plan["action"] == "soft limit":
            raise
        action = plan["action"]
    if action == "replace":
        task.replace(replacement(task))
    act(task, action)
    return [action, *inputs]


async def in_group(child: Callable[[], Coroutine[Any, Any, None]]) -> None:
    try:
        async with asyncio.TaskGroup() as group:
            for _ in range(CHILDREN):
                group.create_task(child())
    except ExceptionGroup as errors:
        # Beyond `max_retries`, `retry` raises its `exc`, which the group wraps like any other error.
        if isinstance(errors.exceptions[0], TimeoutError):
            raise errors.exceptions[0] from None
        raise


async def async_step(task: Task, *inputs: Any, plan: dict[str, Any]) -> Any:
    async def child() -> None:
        await asyncio.sleep(0)
        act(task, action)

    try:
        action = begin(task, inputs, plan)
        if "limit" in action:
            await asyncio.Event().wait()
    except asyncio.CancelledError:
        if plan["action"] in {"soft limit", "hard limit"}:
            raise
    if action == "replace":
        await asyncio.to_thread(task.replace, replacement(task))
    elif action.startswith("gather"):
        await asyncio.gather(*(child() for _ in range(CHILDREN)))
    elif action.startswith("group"):
        await in_group(child)
    await child()
    return [action, *inputs]


def plain_item(number: int, factor: int = 1) -> int:
    record("item", number, factor)
    return factor // number


async def async_item(number: int, factor: int = 1) -> int:
    await asyncio.sleep(0)
    return plain_item(number, factor)


def plain_errback(request: Any, error: Exception, _traceback: Any) -> None:
    """Celery calls this error callback directly."""
    record("errback", request.id, type(error).__name__)


async def async_errback(request: Any, error: Exception, traceback: Any) -> None:
    await asyncio.sleep(0)
    plain_errback(request, error, traceback)


def plain_callback(value: Any) -> None:
    """Celery sends this as a task, with the result or the id of the failed task."""
    record("callback", value)


async def async_callback(value: Any) -> None:
    await asyncio.sleep(0)
    plain_callback(value)


for kind, step, item, errback, callback in (
    ("def", plain_step, plain_item, plain_errback, plain_callback),
    ("async", async_step, async_item, async_errback, async_callback),
):
    app.task(step, name=f"{kind}.step", bind=True, base=Recorded)
    app.task(step, name=f"{kind}.exclusive_step", bind=True, base=Recorded, clusterkit_concurrency_limit=1)
    app.task(step, name=f"{kind}.rated_step", bind=True, base=Recorded, rate_limit="20/s")
    app.task(item, name=f"{kind}.item")
    app.task(errback, name=f"{kind}.errback")
    app.task(callback, name=f"{kind}.callback")
