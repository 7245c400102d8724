"""The test task that drills (fault-injection tests) send. The task records each of its own runs.

Each execution appends a `start` and an `end` record to the list `clusterkit:executions:<drill>` in the result
store. These records distinguish a lost result from a lost task, and an interrupted run from a duplicate.
Other versions of clusterkit read these records, so their keys and values must not change.
The task can kill its own process, so it is registered only if the inventory has `drills: true`.
"""

from __future__ import annotations

import asyncio
import functools
import json
import os
import signal
import time
import uuid
from typing import TYPE_CHECKING, Any, Final, Literal

from celery.exceptions import Reject

from clusterkit.runtime.contract.store_keys import EXECUTIONS
from clusterkit.runtime.core.asyncio import event_loop
from clusterkit.runtime.core.store.backend import BUILT_IN
from clusterkit.runtime.core.store.confirmation import CONFIRM_TIMEOUT, require_confirmation
from clusterkit.runtime.core.store.connection import RetryPolicy, store_client

if TYPE_CHECKING:
    import celery
    import redis
    from celery import Celery

DRILL: Final = "clusterkit.drill"
#: Like `DRILL`, but it runs for half a second, and at most `LIMIT` tasks of a drill run at once.
LIMITED: Final = f"{DRILL}.limited"
LIMIT: Final = 2
#: A unique task. It returns the number that was stored under ``key(name)`` when its run started.
UNIQUE: Final = f"{DRILL}.unique"
#: What the task does besides sleeping. `poison` and `os_exit` kill their process, so they need a prefork
#: pool. `requeue` requeues the first delivery without running.
Kind = Literal["ok", "requeue", "memory_error", "system_exit", "keyboard_interrupt", "poison", "os_exit"]
_RAISED: Final[dict[Kind, type[BaseException]]] = {
    "memory_error": MemoryError,
    "system_exit": SystemExit,
    "keyboard_interrupt": KeyboardInterrupt,
}
#: The message of the exceptions that the task raises on purpose.
ON_PURPOSE: Final = "raised on purpose by a drill"
#: Seconds until a drill's records expire.
_TTL: Final = 86_400


def key(drill: str) -> str:
    """Return the key of the Redis list in which the tasks of the drill `drill` record their runs."""
    return f"{EXECUTIONS}{drill}"


class ExecutionLog:
    """Records the start and the end of each run of a drill's test task in the result store."""

    def __init__(self, app: Celery) -> None:
        self._app = app

    @functools.cached_property
    def _client(self) -> redis.Redis:
        return store_client(self._app.conf.clusterkit_cluster_file, retry_for=None)

    def write(self, drill: str, record: dict[str, Any], *, replicated: bool) -> None:
        """Append `record` to the drill's Redis list, with retries. If `replicated`, wait for replicas.

        A retry can append the record twice. Such duplicates have the same `run` and `what` fields.
        """
        replicas = self._app.conf.clusterkit_cluster_file.confirming_replicas if replicated else 0
        RetryPolicy(None).call_with_retry(
            lambda: self._append(key(drill), json.dumps(record), replicas), lambda *_: None
        )

    def _append(self, name: str, record: str, replicas: int) -> None:
        with self._client.pipeline(transaction=False) as commands:
            commands.rpush(name, record)
            commands.expire(name, _TTL)
            if replicas:
                commands.wait(replicas, CONFIRM_TIMEOUT)
            replies = commands.execute()
        if replicas:
            require_confirmation(replies[-1], replicas)


def _sleep(seconds: float) -> None:
    """Block for ``seconds`` with ``asyncio.sleep`` if the worker runs an event loop, else ``time.sleep``."""
    if not event_loop.running():
        time.sleep(seconds)
        return
    waiter = event_loop.Waiter(asyncio.sleep(seconds), DRILL)
    waiter.start()
    waiter.wait()


def register(app: Celery) -> None:
    """Register the test tasks that drills (fault-injection tests) send with `app`.

    They are `clusterkit.drill`, and tasks with a `concurrency_limit` and a `unique_key`.
    """
    log = ExecutionLog(app)

    def drill(
        task: celery.Task, drill_id: str, number: int, milliseconds: int = 10, kind: Kind = "ok"
    ) -> int:
        """Sleep for `milliseconds`, record the run, and return `number`. `kind` can simulate a fault."""
        if kind == "requeue" and not task.request.delivery_info["redelivered"]:  # type: ignore[index, unused-ignore]
            raise Reject(requeue=True)
        record = {
            "task": task.request.id,
            "number": number,
            "run": uuid.uuid4().hex,
            "node": task.request.hostname,
            "pid": os.getpid(),
            "release": os.environ.get("CLUSTERKIT_RELEASE", ""),
            "redelivered": bool((task.request.delivery_info or {}).get("redelivered")),
        }
        log.write(drill_id, {**record, "what": "start", "at": time.time()}, replicated=False)
        if kind == "poison":
            os.kill(os.getpid(), signal.SIGKILL)
        if kind == "os_exit":
            os._exit(1)
        _sleep(milliseconds / 1_000)
        log.write(drill_id, {**record, "what": "end", "at": time.time()}, replicated=True)
        if kind in _RAISED:
            raise _RAISED[kind](ON_PURPOSE)
        return number

    def limited(task: celery.Task, drill_id: str, number: int, *_: Any) -> int:
        return drill(task, drill_id, number, 500)

    def unique(task: celery.Task, name: str) -> int:
        version = int(task.backend.client.get(key(name)) or 0)
        time.sleep(0.1)
        return version

    options = {"ignore_result": False, **BUILT_IN}
    app.task(name=DRILL, **options)(drill)
    app.task(
        name=LIMITED, clusterkit_concurrency_limit=LIMIT, clusterkit_concurrency_key="{drill_id}", **options
    )(limited)
    app.task(name=UNIQUE, clusterkit_unique_key="{name}", **options)(unique)
