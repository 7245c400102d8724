"""`async def` tasks on the pools that run tasks in the main process. `test_async.py` covers prefork."""

from __future__ import annotations

import asyncio
import inspect
import json
import threading
import time
import uuid
from contextlib import ExitStack
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

import celery
import celery.worker.consumer
import pytest
from asgiref.sync import async_to_sync
from celery import Celery, current_task
from celery.concurrency import gevent, solo, thread
from celery.exceptions import SoftTimeLimitExceeded, TimeLimitExceeded
from celery.worker import state
from kombu.transport import memory, virtual
from pydantic import BaseModel

from clusterkit.runtime.configuration import protect
from clusterkit.runtime.core.asyncio import event_loop
from clusterkit.runtime.core.task_counters import counters
from clusterkit.runtime.worker.consumer import Consumer
from clusterkit.runtime.worker.execute import asyncio_pool, coroutines, custom_call
from tests.support.fakes.workernode import Node
from tests.support.inputs.malformed_messages import Fuzzed

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

TIMEOUT = 60
POOLS = {"asyncio": asyncio_pool.TaskPool, "threads": thread.TaskPool, "solo": solo.TaskPool}
every_pool = pytest.mark.parametrize("pool", POOLS)


class Worker:
    """Starts a node whose only task is a given function."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self.app = protect(
            Celery("unit", broker="memory://", backend="cache+memory://", set_as_current=False)
        )

    def start(self, function: Any, pool: str = "asyncio", slots: int = 2, **options: Any) -> Worker:
        consumer = options.pop("consumer", Consumer)
        self.task = self.app.task(function, name="unit.own", shared=False, **options)
        self.node = Node(self.app, POOLS[pool], consumer, slots)
        self._stack.enter_context(self.node.activated())
        return self

    def send(self, *args: Any, errbacks: Any = None, **headers: Any) -> str:
        task_id = str(uuid.uuid4())
        body = json.dumps([args, {}, {"errbacks": errbacks}]).encode()
        self.node.receive(Fuzzed({"task": "unit.own", "id": task_id, **headers}, body))
        return task_id

    def run(self, *args: Any, **headers: Any) -> tuple[str, Any]:
        """Run the task; return how its message was settled, and its result or exception."""
        task_id = self.send(*args, **headers)
        return self.node.outcome(self.node.number), self.app.AsyncResult(task_id).result


@pytest.fixture
def worker(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> Iterator[Worker]:
    caplog.set_level("WARNING")  # Celery's logging set-up in an earlier test may have raised the level
    monkeypatch.setattr(memory.Transport, "global_state", virtual.BrokerState())
    monkeypatch.setattr(counters, "blocked", 0.0)
    with ExitStack() as stack:
        stack.callback(state.reset_state)
        yield Worker(stack)


@pytest.fixture
def published(monkeypatch: pytest.MonkeyPatch) -> list[tuple[int, bool]]:
    """For each published retry: its number, and whether the event loop had to wait for the publish."""
    found: list[tuple[int, bool]] = []

    def publish(*_: Any, retries: int, **__: Any) -> None:
        found.append((retries, event_loop.is_in_coroutine()))

    monkeypatch.setattr(celery.Task, "apply_async", publish)
    return found


class Hang:
    """A coroutine function, `run`, that waits until it is cancelled."""

    def __init__(self) -> None:
        self.started, self.cancelled = threading.Event(), threading.Event()

        async def run() -> None:
            self.started.set()
            try:
                await asyncio.sleep(TIMEOUT)
            except asyncio.CancelledError:
                self.cancelled.set()
                raise

        self.run = run


def until(condition: Callable[[], Any]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.005)


@every_pool
def test_tasks_share_one_loop(worker: Worker, pool: str) -> None:
    async def loop_id() -> int:
        await asyncio.sleep(0)
        return id(asyncio.get_running_loop())

    worker.start(loop_id, pool)
    assert worker.run() == worker.run() == ("ack", id(event_loop.get().loop))


def test_threads_that_block_after_their_coroutine_delay_no_other_task(worker: Worker) -> None:
    """All coroutines finish at once, and each success handler waits until all other handlers have started."""
    count = 100
    coroutines_done, handlers = asyncio.Barrier(count), threading.Barrier(count, timeout=TIMEOUT)

    async def wait() -> None:
        await coroutines_done.wait()

    worker.start(wait, slots=count, on_success=lambda *_: handlers.wait())
    for _ in range(count):
        worker.send()
    assert {worker.node.outcome(number + 1) for number in range(count)} == {"ack"}
    assert not handlers.broken


def test_the_request_follows_the_coroutine_into_child_tasks_and_threads(worker: Worker) -> None:
    count = 50
    everyone = asyncio.Barrier(count)

    async def ids(task: Any) -> list[str]:
        async def child() -> Any:
            return task.request.id

        await everyone.wait()
        found = await asyncio.gather(child(), asyncio.to_thread(lambda: current_task.request.id))
        return [task.request.id, *found]

    worker.start(ids, slots=count, bind=True)
    sent = [worker.send() for _ in range(count)]
    assert {worker.node.outcome(number + 1) for number in range(count)} == {"ack"}
    assert [worker.app.AsyncResult(task_id).result for task_id in sent] == [[task_id] * 3 for task_id in sent]
    assert not current_task


@pytest.mark.parametrize("way", ["retry", "child", "autoretry", "no throw"])
def test_a_retry_is_published_once_and_not_on_the_loop(worker: Worker, published: Any, way: str) -> None:
    async def retry(task: Any) -> None:
        await asyncio.sleep(0)
        if way == "autoretry":
            raise OSError
        task.retry(throw=way != "no throw")

    async def parent(task: Any) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(retry(task))

    worker.start(parent if way == "child" else retry, bind=True, autoretry_for=(OSError,))
    task_id = worker.send()
    assert worker.node.outcome(1) == "ack"
    assert worker.app.AsyncResult(task_id).state == ("SUCCESS" if way == "no throw" else "RETRY")
    assert published == [(1, False)]


@every_pool
def test_a_retry_in_a_thread_without_the_request_fails_the_task(worker: Worker, pool: str) -> None:
    async def work(task: Any) -> None:
        await asyncio.get_running_loop().run_in_executor(None, task.retry)

    worker.start(work, pool, bind=True)
    outcome, error = worker.run()
    assert (outcome, type(error).__name__) == ("ack", "RetryNotSentError")


async def gather(*children: Any) -> None:
    await asyncio.gather(*children)


async def task_group(*children: Any) -> None:
    async with asyncio.TaskGroup() as group:
        for child in children:
            group.create_task(child)


async def nested_groups(first: Any, *children: Any) -> None:
    await task_group(task_group(first), task_group(*children))


async def raising(error: Exception) -> None:
    raise error


@pytest.mark.parametrize("join", [gather, task_group, nested_groups])
@pytest.mark.parametrize("in_thread", [False, True], ids=["coroutines", "threads"])
def test_children_that_all_retry_publish_one_retry(
    worker: Worker, published: Any, join: Any, in_thread: bool
) -> None:
    everyone = threading.Barrier(3, timeout=TIMEOUT)

    def retry(task: Any) -> None:
        try:
            task.retry()
        finally:
            if in_thread:
                everyone.wait()

    async def child(task: Any) -> None:
        return await asyncio.to_thread(retry, task) if in_thread else retry(task)

    async def parent(task: Any) -> None:
        await join(*(child(task) for _ in range(3)))

    task_id = worker.start(parent, slots=3, bind=True).send()
    assert worker.node.outcome(1) == "ack"
    assert (worker.app.AsyncResult(task_id).state, published) == ("RETRY", [(1, False)])


def test_a_child_that_outlives_its_attempt_publishes_no_retry(worker: Worker, published: Any) -> None:
    release, late_child_ended = asyncio.Event(), threading.Event()

    async def child(task: Any, is_late: bool) -> None:
        if not is_late:
            task.retry()
        await release.wait()
        try:
            task.retry()
        finally:
            late_child_ended.set()

    async def parent(task: Any) -> None:
        await gather(child(task, True), child(task, False))

    assert worker.start(parent, bind=True).run()[0] == "ack"
    event_loop.get().call_soon(release.set)
    assert late_child_ended.wait(TIMEOUT)
    assert published == [(1, False)]


def test_the_retry_that_ends_the_attempt_is_the_one_published(
    worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    countdowns: list[int] = []
    monkeypatch.setattr(celery.Task, "apply_async", lambda *_, countdown, **__: countdowns.append(countdown))

    async def parent(task: Any) -> None:
        task.retry(countdown=1, throw=False)
        raise task.retry(countdown=2)

    worker.start(parent, bind=True).run()
    assert countdowns == [2]


@pytest.mark.parametrize("join", [gather, task_group])
def test_autoretry_adds_no_retry_to_that_of_a_child(worker: Worker, published: Any, join: Any) -> None:
    async def retry(task: Any) -> None:
        task.retry()

    async def parent(task: Any) -> None:
        await join(raising(OSError()), retry(task))

    task_id = worker.start(parent, bind=True, autoretry_for=(Exception,)).send()
    assert worker.node.outcome(1) == "ack"
    assert (worker.app.AsyncResult(task_id).state, published) == ("RETRY", [(1, False)])


@pytest.mark.parametrize("join", [task_group, nested_groups])
@pytest.mark.parametrize(
    ("errors", "state"),
    [
        ([OSError, OSError], "RETRY"),
        ([KeyError, OSError], "RETRY"),
        ([OSError, PermissionError], "FAILURE"),
        ([KeyError, KeyError], "FAILURE"),
    ],
)
def test_autoretry_sees_the_errors_in_an_exception_group(
    worker: Worker, published: Any, join: Any, errors: Any, state: str
) -> None:
    async def parent() -> None:
        await join(*(raising(error()) for error in errors))

    task_id = worker.start(parent, autoretry_for=(OSError,), dont_autoretry_for=(PermissionError,)).send()
    assert worker.node.outcome(1) == "ack"
    assert (worker.app.AsyncResult(task_id).state, len(published)) == (state, state == "RETRY")


def test_autoretry_sees_into_an_exception_group_in_an_eager_call(worker: Worker) -> None:
    async def inner(task: Any) -> Any:
        if not task.request.retries:
            await task_group(raising(OSError()))
        return task.request.retries

    async def outer() -> Any:
        return called.apply().result

    called = worker.app.task(inner, name="unit.inner", shared=False, bind=True, autoretry_for=(OSError,))
    assert worker.start(outer).run() == ("ack", 1)


def test_the_last_retry_fails_with_the_tasks_error(worker: Worker, published: Any) -> None:
    async def retry(task: Any) -> None:
        raise task.retry(exc=OSError("down"))

    _, error = worker.start(retry, bind=True, max_retries=1).run(retries=1)
    assert (type(error), published) == (OSError, [])


class Point(BaseModel):
    """An argument and a result."""

    x: int
    y: int = 0


@pytest.mark.parametrize("bind", [False, True])
def test_pydantic_converts_the_argument_and_the_result(worker: Worker, bind: bool) -> None:
    async def double(point: Point) -> Point:
        return Point(x=2 * point.x)

    async def bound(_: Any, point: Point) -> Point:
        return await double(point)

    options: dict[str, Any] = {"autoretry_for": (OSError,), "pydantic_dump_kwargs": {"exclude": {"y"}}}
    worker.start(bound if bind else double, bind=bind, pydantic=True, **options)
    assert worker.run({"x": 2}) == ("ack", {"x": 4})


@pytest.mark.parametrize("error", [ValueError, SystemExit, KeyboardInterrupt, asyncio.CancelledError])
def test_any_exception_fails_the_task_and_the_loop_survives(worker: Worker, error: Any) -> None:
    async def fail(really: bool) -> str:
        if really:
            raise error
        return "alive"

    fate, result = worker.start(fail).run(True)
    assert fate == "ack"
    assert error.__name__ in repr(result)
    assert worker.run(False) == ("ack", "alive")


@every_pool
def test_the_soft_limit_cancels_the_coroutine(worker: Worker, pool: str) -> None:
    fate, error = worker.start(Hang().run, pool, soft_time_limit=0.05).run()
    assert (fate, type(error)) == ("ack", SoftTimeLimitExceeded)


def test_a_coroutine_may_return_a_result_after_its_soft_limit(worker: Worker) -> None:
    async def partial() -> str:
        try:
            await asyncio.sleep(TIMEOUT)
        except asyncio.CancelledError:
            await asyncio.sleep(0)
        return "partial"

    assert worker.start(partial).run(timelimit=[None, 0.5]) == ("ack", "partial")


@every_pool
def test_the_hard_limit_fails_the_task_without_a_retry(worker: Worker, published: Any, pool: str) -> None:
    task_id = worker.start(Hang().run, pool, time_limit=0.05, autoretry_for=(Exception,)).send()
    assert (worker.node.outcome(1), published) == ("ack", [])
    until(lambda: isinstance(worker.app.AsyncResult(task_id).result, TimeLimitExceeded))


def test_a_coroutine_that_ignores_cancellation_loses_its_slot(
    worker: Worker, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(coroutines, "GRACE", 0.01)
    release = asyncio.Event()

    async def stubborn() -> None:
        try:
            await release.wait()
        finally:
            await release.wait()

    assert worker.start(stubborn, time_limit=0.5).run()[0] == "ack"
    event_loop.get().call_soon(release.set)
    assert "is still running" in caplog.text


def test_the_node_exits_if_the_loop_hangs_past_a_hard_limit(
    worker: Worker, monkeypatch: pytest.MonkeyPatch
) -> None:
    exited = threading.Event()
    monkeypatch.setattr(coroutines, "HUNG_AFTER", 0.1)
    monkeypatch.setattr("os._exit", lambda _: exited.set())

    async def block() -> None:
        exited.wait(TIMEOUT)

    worker.start(block, time_limit=0.5).run()
    assert exited.is_set()


@pytest.mark.parametrize("pool", ["asyncio", "threads"])
@pytest.mark.parametrize("consumer", [Consumer, celery.worker.consumer.Consumer], ids=["kit", "stock"])
def test_terminate_cancels_the_coroutine(worker: Worker, pool: str, consumer: type) -> None:
    hang = Hang()
    task_id = worker.start(hang.run, pool, consumer=consumer).send()
    assert hang.started.wait(TIMEOUT)
    state.requests[task_id].terminate(worker.node.pool)
    assert worker.node.outcome(1) == "ack"
    worker.node.pool.stop()
    assert hang.cancelled.is_set()
    assert worker.app.AsyncResult(task_id).state == "REVOKED"


def test_a_cold_shutdown_cancels_running_tasks_and_starts_no_others(worker: Worker) -> None:
    hang = Hang()
    worker.start(hang.run, slots=1).send()
    waiting = state.requests[worker.send()]
    assert hang.started.wait(TIMEOUT)
    worker.node.consumer.cancel_active_requests()
    assert hang.cancelled.wait(TIMEOUT)
    worker.node.pool.executor.shutdown()
    assert worker.node.outcome(1, within=0.01) == "nothing"  # the broker redelivers it
    assert not waiting.time_start


def test_a_task_that_blocks_the_loop_is_named_in_the_log(
    worker: Worker, caplog: pytest.LogCaptureFixture
) -> None:
    async def child() -> None:
        until(lambda: "blocks the event loop" in caplog.text)

    async def parent() -> None:
        await asyncio.create_task(child())

    task_id = worker.start(parent).send()
    assert worker.node.outcome(1) == "ack"
    assert f"Task unit.own[{task_id}] blocks the event loop" in caplog.text
    assert "in child" in caplog.text
    assert counters.blocked


def test_a_blocking_handler_does_not_stall_other_coroutines(worker: Worker) -> None:
    second_ran = threading.Event()

    async def step(is_second: bool) -> None:
        if is_second:
            second_ran.set()

    entered = threading.Event()

    def on_success(*_: Any) -> None:
        entered.set()
        second_ran.wait(2 * TIMEOUT)

    worker.start(step, on_success=on_success).send(False)
    assert entered.wait(TIMEOUT)
    worker.send(True)
    assert second_ran.wait(TIMEOUT)


def test_direct_calls_return_the_coroutine_and_eager_calls_run_it(worker: Worker) -> None:
    async def count(task: Any, way: str) -> Any:
        if way == "direct":
            return [await task("done"), await task("done")]
        return task.apply(("done",)).result if way == "eager" else way

    worker.start(count, bind=True)
    assert worker.run("direct") == ("ack", ["done", "done"])
    assert worker.run("eager") == ("ack", "done")
    assert asyncio.run(worker.task("done")) == worker.task.apply(("done",)).result == "done"


context: ContextVar[str] = ContextVar("context", default="outside")


class InContext(celery.Task):
    """Enters a context around the task, as Flask's task class does."""

    def __call__(self, *args: Any) -> Any:
        """Run the task."""
        token = context.set("inside")
        try:
            return self.run(*args)
        finally:
            context.reset(token)


class OwnLoop(celery.Task):
    """The usual workaround for async tasks."""

    def __call__(self, *args: Any) -> Any:
        """Run the task."""
        return asyncio.run(self.run(*args))


class Locking(celery.Task):
    """Sends the task again if its lock is taken."""

    def __call__(self) -> Any:
        """Run the task."""
        if context.get() == "locked":
            return self.apply_async(countdown=1)
        token = context.set("locked")
        try:
            return self.run()
        finally:
            context.reset(token)


def calling(call: Callable[..., Any], **attributes: Any) -> type:
    return type("Base", (celery.Task,), {"__call__": call, **attributes})


async def awaiting(task: Any) -> Any:
    context.set("in its own coroutine")
    return await task.run()


def run_if_awaitable(task: Any) -> Any:
    result = task.run()
    return async_to_sync(asyncio.wait_for)(result, None) if inspect.isawaitable(result) else result


def run_if_async(task: Any) -> Any:
    return (asyncio.run(task.run()) if inspect.iscoroutinefunction(task.run) else task.run()).upper()


@pytest.mark.parametrize(
    ("base", "expected"),
    [
        (InContext, "inside"),
        (Locking, "locked"),
        (OwnLoop, "outside"),
        (calling(lambda task: asyncio.run(awaiting(task))), "in its own coroutine"),
        (calling(run_if_awaitable), "outside"),
        (calling(run_if_async), "OUTSIDE"),
        (calling(lambda task: task.run().upper(), clusterkit_run_returns="result"), "OUTSIDE"),
    ],
)
def test_a_custom_call_method_keeps_working(worker: Worker, base: type, expected: str) -> None:
    async def read() -> str:
        return context.get()

    assert worker.start(read, base=base).run() == ("ack", expected)
    assert worker.task.apply().result == expected


def test_retries_and_limits_work_if_another_loop_runs_in_the_pools_thread(
    worker: Worker, published: Any
) -> None:
    async def in_a_loop(task: Any, *args: Any) -> Any:
        return task.run(*args)

    async def body(task: Any, hangs: bool) -> None:
        if hangs:
            await asyncio.sleep(TIMEOUT / 2)
        raise task.retry()

    base = calling(lambda *args: asyncio.run(in_a_loop(*args)), clusterkit_run_returns="result")
    assert worker.start(body, base=base, bind=True).run(False)[0] == "ack"
    assert len(published) == 1
    assert isinstance(worker.run(True, timelimit=[None, 0.05])[1], SoftTimeLimitExceeded)


def test_eager_calls_in_async_tasks_may_be_nested(worker: Worker) -> None:
    async def depth(task: Any, left: int) -> Any:
        return left and 1 + task.apply((left - 1,)).result

    assert worker.start(depth, bind=True).run(3) == ("ack", 3)


@pytest.mark.parametrize("returns", [None, "coroutine"])
def test_a_call_method_with_its_own_loop_is_told_how_to_keep_it(
    worker: Worker, caplog: pytest.LogCaptureFixture, returns: str | None
) -> None:
    async def is_on_the_shared_loop() -> bool:
        return event_loop.get().is_current_thread

    custom_call._warn_once.cache_clear()
    worker.start(is_on_the_shared_loop, base=OwnLoop, clusterkit_run_returns=returns)
    assert worker.run() == worker.run() == ("ack", not returns)
    assert caplog.text.count('clusterkit_run_returns = "coroutine"') == (not returns)


@every_pool
@pytest.mark.parametrize("base", [celery.Task, InContext, OwnLoop])
def test_an_async_error_callback_runs(worker: Worker, pool: str, base: type) -> None:
    heard = []

    async def errback(request: Any, error: Exception, _: Any) -> None:
        await asyncio.sleep(0)
        heard.append((request.id, type(error)))

    def fail() -> None:
        raise KeyError

    callback = worker.app.task(errback, name="unit.errback", shared=False, base=base)
    task_id = worker.start(fail, pool).send(errbacks=[callback.s()])
    assert worker.node.outcome(1) == "ack"
    assert heard == [(task_id, KeyError)]


def test_an_async_error_callback_runs_after_a_hard_limit(worker: Worker) -> None:
    heard = []

    async def errback(_: Any, error: Exception, __: Any) -> None:
        heard.append(type(error))

    callback = worker.app.task(errback, name="unit.errback", shared=False)
    worker.start(Hang().run, time_limit=0.05).send(errbacks=[callback.s()])
    assert worker.node.outcome(1) == "ack"
    until(lambda: heard == [TimeLimitExceeded])


@pytest.mark.parametrize(("name", "items"), [("celery.map", [1, 2]), ("celery.starmap", [[1], [2]])])
def test_map_and_starmap_run_an_async_task(worker: Worker, name: str, items: Any) -> None:
    async def double(number: int) -> int:
        return 2 * number if number < 2 else 2 * await worker.task(1)

    worker.start(double)
    assert worker.run(worker.task.s(), items, task=name) == ("ack", [2, 4])


def test_map_runs_a_task_whose_call_method_awaits_it_in_another_thread(worker: Worker) -> None:
    def call(task: Any, number: int) -> Any:
        async def run() -> Any:
            return await task.run(number)

        return async_to_sync(run)()

    async def double(number: int) -> int:
        return 2 * number

    worker.start(double, base=calling(call))
    assert worker.run(worker.task.s(), [1, 2], task="celery.map") == ("ack", [2, 4])


def test_a_plain_task_may_run_an_async_task_on_its_own_loop(worker: Worker) -> None:
    async def double(number: int) -> int:
        return 2 * number

    inner = worker.app.task(double, name="unit.inner", shared=False)

    def plain(number: int) -> Any:
        return asyncio.run(inner(number))

    worker.start(plain)
    assert worker.run(1) == ("ack", 2)
    assert worker.run(worker.task.s(), [1, 2], task="celery.map") == ("ack", [2, 4])


def test_plain_tasks_are_left_alone(worker: Worker) -> None:
    def plain() -> str:
        return "plain"

    assert worker.start(plain).run() == ("ack", "plain")
    assert not vars(worker.task).keys() & {"run", "retry"}
    assert not issubclass(worker.task.Request, coroutines.Request)


def test_an_async_task_fails_on_a_greenlet_pool(worker: Worker) -> None:
    task = worker.app.task(Hang().run, name="unit.own", shared=False)
    controller: Any = type("Controller", (), {"pool_cls": gevent.TaskPool})
    coroutines.attach(worker.app, controller)
    assert "gevent and eventlet pools cannot run" in str(task.apply().result)
