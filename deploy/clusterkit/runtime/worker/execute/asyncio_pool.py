"""The `asyncio` worker pool, which runs all `async def` tasks on one shared event loop.

Each running task also occupies a pool thread, which blocks until the task's coroutine has finished.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

from celery.concurrency import thread

from clusterkit.runtime.compat.worker import task_log
from clusterkit.runtime.core.asyncio import event_loop
from clusterkit.runtime.core.asyncio.django_threads import ClosingThreads
from clusterkit.runtime.core.config.app_choices import KEPT


class TaskPool(thread.TaskPool):
    """Celery's thread pool, tuned for hundreds of threads that each wait for one `async def` task to finish.

    Celery's "Task received" and "Task succeeded" log lines are written in batches. Writing them one by one
    would be slow, because each write causes a thread switch.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._received: list[str] = []
        self._succeeded: list[str] = []
        self._lock = threading.Lock()
        # Otherwise Celery creates a backend and a connection for each thread.
        if "result_backend" not in self.app.conf.get(KEPT, ()):
            self.app.conf.result_backend_thread_safe = True

    def on_start(self) -> None:
        """Start the asyncio event loop, and one thread for each task that may run concurrently.

        Calls to ``asyncio.to_thread`` run in a second thread pool, also limited to the worker's concurrency.
        """
        super().on_start()
        # Now, because starting a thread blocks the main loop, and may exceed the host's limit of threads.
        started = threading.Event()
        try:
            for _ in range(self.limit):
                self.executor.submit(started.wait)
        finally:
            started.set()
        event_loop.get().loop.set_default_executor(ClosingThreads(self.limit, "to_thread"))

    def register_with_event_loop(self, hub: Any) -> None:
        """Buffer the tasks' log lines, and write them on each iteration of the main loop ``hub``."""
        task_log.received.held, task_log.succeeded.held = self._received, self._succeeded
        hub.on_tick.add(self._write_all)

    def on_apply(self, target: Callable[..., Any], args: Any = (), *more: Any, **options: Any) -> Any:
        """Queue a task for the next free thread."""
        return super().on_apply(self._run, (target, *args), *more, **options)

    def on_close(self) -> None:
        """Write the buffered log lines and turn buffering off, so that no lines are lost during shutdown."""
        task_log.received.held = task_log.succeeded.held = None
        self._write_all()

    def _run(self, target: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self._write(self._received)  # before the task can log anything, or crash the process
        return target(*args, **kwargs)

    def _write_all(self) -> None:
        self._write(self._received)
        self._write(self._succeeded)

    def _write(self, held: list[str]) -> None:
        if held:
            with self._lock:
                lines = held.copy()
                del held[: len(lines)]  # other threads may have added more
            task_log.write(lines)
