"""Send tasks and wait for their results from asyncio code, without blocking the event loop.

```python
from clusterkit.runtime import aio

result = await aio.send(price.s("tea"), countdown=5)
value = await aio.wait(result, timeout=30)
```
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import functools
import os
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, Final

import celery.exceptions
from amqp.exceptions import AccessRefused
from celery import Celery, Signature, current_app, signals
from celery.result import AsyncResult, ResultSet

from clusterkit.runtime.compat import internals
from clusterkit.runtime.compat.amqp.publishing import Pool
from clusterkit.runtime.compat.app import apps, call_path
from clusterkit.runtime.compat.monitoring import announcer
from clusterkit.runtime.compat.worker import async_tasks
from clusterkit.runtime.core import server_waits
from clusterkit.runtime.core.asyncio.django_threads import ClosingThreads
from clusterkit.runtime.core.publish import frames, refusals, repeats, retries, sharing, tracing
from clusterkit.runtime.core.publish.line import Outcome
from clusterkit.runtime.core.store import awaited
from clusterkit.runtime.errors import WaitTimeoutError

__all__ = ["send", "wait"]

#: The threads for calls that can block: as many as Starlette has for its synchronous endpoints.
_THREADS: Final = 40


async def send(signature: Signature, **options: Any) -> Any:
    """Send a task or a workflow, and return its result object once the broker has confirmed it.

    This is `signature.apply_async(**options)`, with the same routes, signals, headers, traces and errors.
    If the call is cancelled, the task may still run.

    Args:
        signature: A task's signature, such as `price.s("tea")`, or a chain, group or chord.
        **options: The options of `apply_async`, such as `countdown` or `queue`.

    Raises:
        PublishTimeoutError: The broker did not confirm the task in time. It may still run.
        TypeError: `signature` is not a signature.
    """
    if not isinstance(signature, Signature):
        raise TypeError(f"expected a signature, such as add.s(1, 2), not {signature!r}")
    app, task = _target(signature, options)
    if app is None:
        return await _in_thread(functools.partial(signature.apply_async, **options))
    is_child = options.pop("add_to_parent", signature.options.get("add_to_parent", True))
    pool = app.amqp.producer_pool
    repeat = repeats.of(app, pool, task, signature, options)
    if repeat and (copied := repeat.copy(signature)):
        publish, result = copied
        with _own_errors(app, connection := pool.connections.connection):
            await _confirmed(publish, connection, publish.message.notice)
        return result
    producer = _DeferringProducer(app, pool)
    result = signature.apply_async(producer=producer, add_to_parent=False, **options)
    await producer.send_deferred(repeat, result)
    if is_child and (parent := app.current_worker_task):
        parent.add_trail(result)
    return result


async def wait(
    result: AsyncResult | ResultSet,
    timeout: float | None = None,  # noqa: ASYNC109 - as in `get`
    *,
    propagate: bool = True,
) -> Any:
    """Wait for a task or a group, and return what `result.get()` would. Cancelling leaves the task alone.

    Args:
        result: The result object of a task or a workflow.
        timeout: Seconds for the whole wait. Default: no limit.
        propagate: Raise the exception of a failed task. With False, return it as the task's value.

    Raises:
        Exception: The exception of the task, of a group's member, or of an earlier task of the chain.
        WaitTimeoutError: The timeout expired. It is also Celery's `TimeoutError`. The task is not cancelled.
        redis.exceptions.ConnectionError: The result store stayed unreachable for as long as `get()` waits.
        TypeError: `result` is not a result object.
    """
    if not isinstance(result, AsyncResult | ResultSet):
        raise TypeError(f"expected the result of `await send(...)` or of delay(), not {result!r}")
    pending = awaited.Wait(result, propagate=propagate)
    if pending.is_over():
        return pending.value()
    if hasattr(result.app, "clusterkit_recorded"):  # the fixture `task_queue`, whose `get` never blocks
        return result.get(propagate=propagate, disable_sync_subtasks=False)
    with _Wakeup(timeout) as wakeup:
        pending.notify = wakeup.notify
        cancel = awaited.watch(pending)
        try:
            is_over = await wakeup.future
        finally:
            cancel()
    if not is_over:
        raise _TimeoutError(
            f"{getattr(result, 'id', 'the group')} had no result within {timeout:g} s;"
            " the work was not cancelled",
            next_step="call wait() again with the same result",
        )
    return pending.value()


class _TimeoutError(WaitTimeoutError, celery.exceptions.TimeoutError):
    """The timeout of `wait`, which handlers for that of `get()` catch too."""


class _Wakeup:
    """A ``future`` that becomes True when any thread calls `notify`, or False after ``seconds``."""

    def __init__(self, seconds: float | None) -> None:
        loop = self._loop = asyncio.get_running_loop()
        self.future: asyncio.Future[bool] = loop.create_future()
        self._timer = None if seconds is None else loop.call_later(seconds, _resolve, self.future, False)  # noqa: FBT003
        self._inbox = _inboxes.get(loop) or _inboxes.setdefault(loop, _Inbox())

    def __enter__(self) -> _Wakeup:  # noqa: PYI034
        return self

    def __exit__(self, *_: object) -> None:
        if self._timer:
            self._timer.cancel()

    def notify(self) -> None:
        self._inbox.futures.append(self.future)
        if not self._inbox.is_scheduled:
            self._inbox.is_scheduled = True
            with contextlib.suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(self._inbox.resolve)


class _Inbox:
    """The futures of one event loop that other threads have notified. A burst wakes the loop only once."""

    def __init__(self) -> None:
        self.futures: deque[asyncio.Future[bool]] = deque()
        self.is_scheduled = False

    def resolve(self) -> None:
        self.is_scheduled = False
        while self.futures:
            _resolve(self.futures.popleft(), True)  # noqa: FBT003


_inboxes: Final[weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, _Inbox]] = weakref.WeakKeyDictionary()


def _resolve(future: asyncio.Future[bool], value: bool) -> None:  # noqa: FBT001
    if not future.done():
        future.set_result(value)


@functools.cache
def _threads(_pid: int) -> ClosingThreads:
    # Not the loop's default executor: during an outage, the calls would hold up the app's own use of it.
    return ClosingThreads(_THREADS, thread_name_prefix="aio-send")


async def _in_thread(call: Callable[[], Any]) -> Any:
    """Return the value of ``call``, which runs with the caller's context variables, app and current task."""
    app, context = internals.unwrap_proxy(current_app), contextvars.copy_context()
    if task := app.current_task:
        async_tasks.patch_task_stack()
        async_tasks.share_requests(task)
        context.run(async_tasks.inherit, task)

    def run() -> Any:
        app.set_current()
        return context.run(call)

    return await asyncio.get_running_loop().run_in_executor(_threads(os.getpid()), run)


def _target(signature: Signature, options: dict[str, Any]) -> tuple[Any, Any]:
    """Return the app of ``signature``, and its task or that task's name. Both are None if it needs a thread.

    A workflow may write to the result store. The app's own ``apply_async`` may block, or handle errors.
    """
    if type(signature) is not Signature or sharing.has_own_connection({**signature.options, **options}):
        return None, None
    try:
        task = signature.type
        app = task.app
    except KeyError:  # sent by name
        task, app = signature.task, signature.app.amqp.app
    if app.conf.task_always_eager:  # read first, because it makes `celery.env` connect the app
        return None, None
    pool = app.amqp.producer_pool
    if (
        type(pool) is not Pool
        or app.conf.task_send_sent_event
        or signals.task_sent.receivers
        or not call_path.is_library(signature.apply_async)
        or frames.has_custom_call(app, task)
        or not sharing.can_share(app, pool)
    ):
        return None, None
    return app, task


class _Serialized(BaseException):
    """Leaves Celery's ``send_task_message`` where it would wait for the confirm."""


class _DeferringProducer(sharing.SharingProducer):
    """The producer of one call on an event loop. ``apply_async`` builds the message, and sends nothing."""

    def defer(self, send: Callable[..., Any], name: str, message: Any, options: dict[str, Any]) -> None:
        """Keep the call of ``send``, Celery's ``send_task_message``, for `send_deferred`."""
        self._deferred = send, name, message, options

    def publish(self, body: Any, *args: Any, **options: Any) -> None:
        self._message = self.serialize(body, *args, **options)
        self._details = {name: options[name] for name in ("headers", "exchange", "routing_key")}
        raise _Serialized

    async def send_deferred(self, repeat: repeats.Repeat | None, result: Any) -> None:
        """Do what `AMQP.wrap_task_sender` and Celery do with the message, but await the confirm."""
        send, name, message, options = self._deferred
        with (
            _own_errors(self.app, self.connection),
            tracing.sending(name, message.headers.get("id", ""), options["headers"]),
        ):
            confirm = retries.expect(name, message.properties.get("correlation_id"))
            with contextlib.suppress(_Serialized):
                send(self, name, message, **options)
            if repeat:
                repeat.learn(self._message, result)
            queue = options.get("queue") or options.get("routing_key")
            tasks = apps.registered_tasks(self.app)
            # Now, because other coroutines may change the arguments.
            notice = announcer.notice(message.headers, getattr(queue, "name", queue), tasks, message.body)
            await _confirmed(self._message, self.connection, notice)
            signals.after_task_publish.send(sender=name, body=message.body, **self._details)
            confirm()


@contextlib.contextmanager
def _own_errors(app: Celery, connection: Any) -> Iterator[None]:
    """Raise the errors of the block as ``apply_async`` would."""
    try:
        with internals.library_errors(connection):
            yield
    except AccessRefused as error:
        raise refusals.explained(error, app) from error


async def _confirmed(publish: sharing.Publish, connection: Any, notice: dict[str, Any] | None) -> None:
    """Send a message and await its confirm. Then send its ``notice`` to the broker of ``connection``."""
    with server_waits.request(), _Wakeup(publish.seconds_left()) as wakeup:
        call = publish.start(wakeup.notify)
        try:
            # After the other callbacks of this iteration, so that one write carries all their messages.
            asyncio.get_running_loop().call_soon(publish.line.wake)
            await wakeup.future
        finally:
            call.is_withdrawn = True
        outcome = call.outcome
        if outcome is Outcome.HANDED_BACK:
            await _in_thread(functools.partial(publish.finish, call, outcome))
        else:
            publish.finish(call, outcome)
    if notice:
        announcer.send(connection, "task-sent", notice["uuid"], notice)
