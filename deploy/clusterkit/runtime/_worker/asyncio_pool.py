"""The `asyncio` worker pool. All async tasks share one event loop, and a thread waits for each task."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any

from celery.concurrency import thread

from clusterkit.runtime._compat import event_loop, task_log
from clusterkit.runtime._config.app_choices import KEPT

if TYPE_CHECKING:
    from collections.abc import Callable


class TaskPool(thread.TaskPool):
    """Celery's thread pool, tuned for hundreds of threads that each wait for an async task.

    The "received" and "succeeded" log lines are buffered and written together, because every write hands the
    GIL to another thread, which is slow.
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
        """Start the pool's threads and the event loop.

        ``asyncio.to_thread`` gets a separate thread pool of the same size.
        """
        super().on_start()
        # Now, because starting a thread blocks the main loop, and may exceed the host's limit of threads.
        started = threading.Event()
        try:
            for _ in range(self.limit):
                self.executor.submit(started.wait)
        finally:
            started.set()
        event_loop.get().loop.set_default_executor(ThreadPoolExecutor(self.limit, "to_thread"))

    def register_with_event_loop(self, hub: Any) -> None:
        """Buffer the tasks' log lines, and write them on each iteration of the main loop ``hub``."""
        task_log.received.held, task_log.succeeded.held = self._received, self._succeeded
        hub.on_tick.add(self._write_all)

    def on_apply(self, target: Callable[..., Any], args: Any = (), *more: Any, **options: Any) -> Any:
        """Queue a task for the next free thread."""
        return super().on_apply(self._run, (target, *args), *more, **options)

    def on_close(self) -> None:
        """Stop collecting log lines, because the main loop does not run during a shutdown."""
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
