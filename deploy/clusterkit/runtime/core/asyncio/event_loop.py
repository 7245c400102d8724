"""The one asyncio event loop of a process. It runs in its own thread, and other threads wait for it.

A monitoring thread reports any task that blocks the loop. To identify the task, it reads asyncio's private
``Handle._context``, which has no public accessor before Python 3.12.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import queue
import sys
import threading
import time
import traceback
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import ContextVar, copy_context
from types import CoroutineType, FrameType
from typing import Any, Final, cast

from celery.utils.log import get_logger

from clusterkit.runtime.compat import internals
from clusterkit.runtime.compat.profiling import stacks
from clusterkit.runtime.core.asyncio.django_threads import ClosingThreads
from clusterkit.runtime.core.task_counters import counters

logger = get_logger(__name__)

#: Seconds between checks of the loop, and between samples of a loop that does not answer. A callback is
#: reported if two samples in a row find it, so every block of a second is.
_CHECK_INTERVAL, _SAMPLE_INTERVAL = 0.4, 0.25
#: The innermost frames that are logged for a blocked loop.
_FRAMES: Final = 8
#: Threads that `_Relay` wakes at once. With one, tasks that wait 10 ms were a fifth slower.
_AWAKE: Final = 16
#: The task that the current context belongs to, as ``name[id]``.
_owner: Final[ContextVar[str]] = ContextVar("clusterkit_owner")


class _Relay:
    """Wakes the threads that are waiting for finished coroutines, a few threads at a time.

    Waking all at once is expensive: with 1,000 threads, it caused 100 context switches per task and up to 300
    connections to the result store. Instead, each thread wakes the next one before it continues its own work.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._sleeping: set[queue.SimpleQueue[Any]] = set()
        #: The sleeping threads that may continue. The first `_AWAKE` have been woken.
        self._due: deque[queue.SimpleQueue[Any]] = deque()

    def sleep(self, wakeups: queue.SimpleQueue[Any], seconds: float | None) -> None:
        """Block until ``wakeups`` has an item. Raise ``queue.Empty`` after ``seconds``, unless None."""
        if threading.current_thread() is threading.main_thread():  # a signal could interrupt the relay
            wakeups.get(timeout=seconds)
            return
        self._sleeping.add(wakeups)
        try:
            wakeups.get(timeout=seconds)
        finally:
            with self._lock:
                self._sleeping.remove(wakeups)
                if wakeups in self._due:
                    position = self._due.index(wakeups)
                    del self._due[position]
                    if position < _AWAKE <= len(self._due):
                        self._due[_AWAKE - 1].put(None)

    def wake(self, wakeups: queue.SimpleQueue[Any]) -> None:
        """Wake the thread that is blocked in ``sleep(wakeups)``, after any threads already due to wake.

        If no thread is blocked there, the next ``sleep(wakeups)`` returns at once.
        """
        with self._lock:
            if wakeups in self._sleeping and wakeups not in self._due:
                self._due.append(wakeups)
                if len(self._due) > _AWAKE:
                    return
        wakeups.put(None)


class EventLoop:
    """A running event loop. Use `get` instead of creating one."""

    def __init__(self) -> None:
        self.loop = asyncio.new_event_loop()
        self.loop.set_default_executor(ClosingThreads(thread_name_prefix="to_thread"))
        self.relay = _Relay()
        self._calls: deque[Callable[[], Any]] = deque()
        self._is_woken = False
        self._blocked_since: float | None = None
        self._thread = threading.Thread(target=self._run, name="asyncio", daemon=True)
        counters.loop_blocked(0)  # Prometheus misses the first increase of a counter that it has not seen
        self._thread.start()
        threading.Thread(target=self._watch, name="asyncio-watcher", daemon=True).start()

    @property
    def is_current_thread(self) -> bool:
        """Whether the caller runs on this loop."""
        return threading.current_thread() is self._thread

    @property
    def blocked_for(self) -> float:
        """How long the event loop has been unresponsive, in seconds; 0 if it is responsive."""
        since = self._blocked_since
        return 0.0 if since is None else time.monotonic() - since

    def blocking_tasks(self) -> list[str]:
        """Return a list with the name of the task whose code the loop is running, or [] if there is none."""
        callback, _ = self._sample()
        owner = _owner_of(callback) if callback else ""
        return [owner.partition("[")[0]] if owner else []

    def call_soon(self, function: Callable[[], Any]) -> None:
        """Call ``function`` on the loop, in order. A burst of calls wakes the loop only once."""
        self._calls.append(function)
        if not self._is_woken:
            try:
                self._is_woken = True
                self.loop.call_soon_threadsafe(self._call_all)
            except BaseException:  # from a signal handler, as at a soft time limit
                self._is_woken = False
                raise

    def _call_all(self) -> None:
        self._is_woken = False
        for _ in range(len(self._calls)):
            self._calls.popleft()()

    def _run(self) -> None:
        asyncio.set_event_loop(self.loop)
        while not self.loop.is_closed():
            # asyncio stops the loop when a task raises one of these. The task still gets the exception.
            with contextlib.suppress(SystemExit, KeyboardInterrupt):
                self.loop.run_forever()

    def _watch(self) -> None:
        while True:
            answer, sent_at = threading.Event(), time.monotonic()
            self.call_soon(answer.set)
            previous = reported = None
            while not answer.wait(_SAMPLE_INTERVAL):
                self._blocked_since = sent_at
                callback, innermost = self._sample()
                if callback is not None and callback is previous:  # or the loop is merely busy
                    counters.loop_blocked(_SAMPLE_INTERVAL)
                    if callback is not reported:
                        _report(callback, innermost)
                        reported = callback
                previous = callback
            self._blocked_since = callback = innermost = previous = reported = None  # frames hold task data
            time.sleep(_CHECK_INTERVAL)

    def _sample(self) -> tuple[FrameType | None, FrameType | None]:
        """Return two stack frames that show what the event loop's thread is running now.

        The first is the ``asyncio.Handle._run`` frame of the current callback, or None between callbacks. The
        second is the innermost frame, or None if the thread is not running.
        """
        with stacks.without_collections():
            frame = innermost = sys._current_frames().get(self._thread.ident or 0)
        while frame is not None and frame.f_code is not asyncio.Handle._run.__code__:
            frame = frame.f_back
        return frame, innermost


def _owner_of(callback: FrameType) -> str:
    return str(internals.callback_context(callback.f_locals.get("self")).get(_owner, ""))


def _report(callback: FrameType, innermost: FrameType | None) -> None:
    owner = _owner_of(callback)
    logger.warning(
        "%s blocks the event loop, so no other async task of this process can run;"
        " await the call, or move it into asyncio.to_thread():\n%s",
        f"Task {owner}" if owner else "A callback",
        "".join(traceback.format_stack(innermost, _FRAMES)).rstrip(),
    )


#: Process id -> its loop. A child keeps its parent's loop: closing it would change the parent's epoll.
_loops: Final[dict[int, EventLoop]] = {}
_locks: Final[dict[int, threading.Lock]] = {}


def running() -> EventLoop | None:
    """Return this process's event loop, if it has been started."""
    return _loops.get(os.getpid())


def get() -> EventLoop:
    """Return this process's event loop. The first call in each process starts it."""
    pid = os.getpid()
    if pid not in _loops:
        with _locks.setdefault(pid, threading.Lock()):
            if pid not in _loops:
                _loops[pid] = EventLoop()
    return _loops[pid]


def is_in_coroutine() -> bool:
    """Return whether any event loop is running in the caller's thread."""
    return asyncio._get_running_loop() is not None


class Waiter:
    """Runs ``coroutine`` on the event loop's thread, so that the calling thread can wait for its result.

    The coroutine gets a copy of the caller's context variables. ``owner`` is the Celery task's name, for log
    messages. To make `wait` return early, pass a queue as ``wakeups`` and put any item into it.
    """

    def __init__(
        self, coroutine: Coroutine[Any, Any, Any], owner: str, wakeups: queue.SimpleQueue[Any] | None = None
    ) -> None:
        self.context = copy_context()
        self.context.run(_owner.set, owner)
        self.is_done = False
        self._coroutine, self._wakeups, self._loop = coroutine, wakeups or queue.SimpleQueue(), get()
        self._task: asyncio.Task[Any] | None = None

    def start(self) -> None:
        """Schedule the coroutine."""
        self._loop.call_soon(self._create_task)

    def _create_task(self) -> None:
        self._task = self._loop.loop.create_task(self._coroutine, context=self.context)
        self._task.add_done_callback(self._finish)

    def _finish(self, task: asyncio.Task[Any]) -> None:
        if not task.cancelled():
            task.exception()  # if the waiting thread has given up, asyncio would log it as never retrieved
        self.is_done = True
        self._loop.relay.wake(self._wakeups)

    def cancel(self, reason: str) -> None:
        """Cancel the coroutine with ``CancelledError(reason)``.

        A coroutine that has not started yet still runs up to its first ``await``.
        """
        self._loop.call_soon(lambda: self._task and self._loop.loop.call_soon(self._task.cancel, reason))

    def wait(self, seconds: float | None = None) -> bool:
        """Wait for up to ``seconds`` (None: without limit), and return whether the coroutine has finished."""
        if not self.is_done:
            with contextlib.suppress(queue.Empty):
                self._loop.relay.sleep(self._wakeups, None if seconds is None else max(seconds, 0))
        return self.is_done

    def stack(self) -> list[stacks.Line]:
        """Return where the coroutine runs or waits, followed by any child task that is running now."""
        if not stacks.has_gil():
            return []
        with stacks.without_collections():
            callback, innermost = self._loop._sample()
            running, awaited = stacks.walk(innermost), cast("Any", self._coroutine)
            if (own := awaited.cr_frame) in running:
                return stacks.lines_of(running[running.index(own) :])
            frames = []
            while type(awaited) is CoroutineType and (frame := awaited.cr_frame):
                frames.append(frame)
                # In one expression, so no thread runs in between: `cr_await` is unsafe while running.
                awaited = None if awaited.cr_running else awaited.cr_await
            # By identity, because another run can have the same name and id.
            if callback and callback in running and _owner_of(callback) is self.context[_owner]:
                frames += running[running.index(callback) + 1 :]
            return stacks.lines_of(frames)

    def result(self) -> Any:
        """Return the result of the finished coroutine, or raise its exception."""
        assert self._task is not None  # noqa: S101 - it has finished
        return self._task.result()

    def exception(self) -> BaseException | None:
        """Return the exception of the finished coroutine, or None. It may be a ``CancelledError``."""
        try:
            self.result()
        except BaseException as error:  # noqa: BLE001 - it is returned
            return error
        return None
