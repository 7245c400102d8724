"""Runs one task call through the worker's wrappers, Celery's tracer and a real result store, in this process.

Retries go through the kit's producer, and `failed retry` through its replay. Only the broker's part is
modelled; tests/integration/test_checkpoints.py has the real one.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import resultstore
from celery import Celery, states
from celery.app.trace import build_tracer

from clusterkit.runtime._config import stops
from clusterkit.runtime._publish import producer
from clusterkit.runtime._queues import messages, replay
from clusterkit.runtime._queues.dead_message import DeadLetter
from clusterkit.runtime._store import checkpoints
from clusterkit.runtime._store.steps import Handover
from clusterkit.runtime._worker import wrappers
from clusterkit.runtime._worker.execute import coroutines
from clusterkit.runtime._worker.settle.failures import HardTimeLimit
from clusterkit.runtime.contract import failure_record
from clusterkit.runtime.contract.headers import CHECKPOINT, FAILURE
from clusterkit.runtime.testing._memory import Message

#: The job's state when it has crashed `LIMIT` times with one message.
DEAD, LIMIT = "DEAD", 20
_FAILURE = failure_record.Failure(
    kind="Error", error="", traceback="", node="", queue="default", time="", release=""
).to_header()


class AutoretriedError(Exception):
    """The tasks retry automatically after this error."""


class ExpectedError(Exception):
    """The tasks list this error in `throws`."""


def stop() -> None:
    """Stop the worker gracefully."""
    stops.stop_all()


def crash() -> None:
    """End the run as a killed process does: the worker stores nothing more."""
    raise HardTimeLimit(0)


class Job:
    """The latest call of a task. ``state`` and ``result`` are those of its latest run."""

    def __init__(self, app: Celery) -> None:
        self.app, self.runs = app, 0
        self.state = ""
        self.result: Any = None
        #: Each failed message that was not retried yet, and its error. Two `retry()` calls send two messages.
        self.failures: list[tuple[Message, Any]] = []
        self.before_start: Callable[[], Any] = list
        self._waiting: deque[tuple[Message, bool]] = deque()
        app.amqp = producer.AMQP(app)

        def plain(*args: Any) -> Any:
            return self._function(*args)

        async def awaiting(*args: Any) -> Any:
            return await self._function(*args)

        options = {"acks_late": True, "autoretry_for": (AutoretriedError,), "throws": (ExpectedError,)}
        options |= {"max_retries": None, "shared": False, "lazy": False, "default_retry_delay": 0}
        options["before_start"] = lambda *_: self.before_start()
        self._tasks = [
            app.task(function, name=function.__name__, **options) for function in (plain, awaiting)
        ]
        coroutines.prepare(app)
        for task in self._tasks:
            task.__trace__ = build_tracer(task.name, task, app=app)
        wrappers.install(app, "unit@localhost", in_pool_process=True)

    def run(self, function: Callable[..., Any], *args: Any, is_async: bool = False, **options: Any) -> str:
        """Send a task that calls ``function``, deliver all its messages, and return its final state."""
        self._function, self.task, self.runs = function, self._tasks[is_async], 0
        self._waiting.clear()
        self.failures.clear()
        self.task.apply_async(args, **options)
        return self._drain()

    def retry_failed(self, **options: Any) -> str:
        """Do what `clusterkit failed retry` does with the latest failure, and return the final state."""
        self.message, error = self.failures.pop()
        assert not isinstance(error, self.task.throws), "the worker has not kept the task"
        headers = {**self.message.content["headers"], FAILURE: _FAILURE}
        copy = replay.for_replay(DeadLetter.of(messages.Message(b"", {}, headers)), **options)
        self._send_again(copy.headers, redelivered=False)
        return self._drain()

    def _send_again(self, headers: dict[str, Any], *, redelivered: bool) -> None:
        self._waiting.append(
            (replace(self.message, content={**self.message.content, "headers": headers}), redelivered)
        )

    def _receive(self) -> bool:
        with self.app.pool.acquire() as connection:
            while message := connection.default_channel.basic_get("celery", no_ack=True):
                names = ("body", "content_type", "content_encoding", "headers", "properties", "delivery_info")
                self._waiting.append(
                    (Message(self.app, {name: getattr(message, name) for name in names}), False)
                )
        return bool(self._waiting)

    def _drain(self) -> str:
        crashes = 0
        while self._receive():
            self.message, redelivered = self._waiting.popleft()
            self.runs += 1
            assert self.runs < 200, "the task never ends"
            request, headers = self.message.request(), self.message.content["headers"]
            request["delivery_info"]["redelivered"] = redelivered
            stops.prepare([], None, None)
            try:
                outcome = self.task.__trace__(request["id"], request["args"], request["kwargs"], request)
            except HardTimeLimit:
                if (crashes := crashes + 1) == LIMIT:
                    return DEAD
                self._send_again(headers, redelivered=True)
                continue
            finally:
                stops.prepare([], None, None)
            crashes, info = 0, outcome.info
            self.state, self.result = (info.state, info.retval) if info else (states.SUCCESS, outcome.retval)
            if isinstance(self.result, Handover):
                self._send_again({**headers, CHECKPOINT: self.result.args[1]}, redelivered=True)
            elif self.state == states.REJECTED and self.result.requeue:
                self._send_again(headers, redelivered=True)
            elif self.state == states.FAILURE:
                self.failures.append((self.message, self.result))
        return self.state


@contextlib.contextmanager
def running(folder: Path) -> Iterator[Job]:
    """Start a result store, and yield a job that stores every checkpoint in it."""
    with resultstore.running(folder, replicated=False) as store, pytest.MonkeyPatch.context() as patch:
        patch.setattr(checkpoints, "INTERVAL", 0)
        patch.setattr(checkpoints, "_TIMEOUT", 60)
        yield Job(store.app("worker"))
