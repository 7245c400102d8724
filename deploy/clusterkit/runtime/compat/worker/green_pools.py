"""Fixes for Celery's gevent and eventlet pools, and access to their private state."""

from __future__ import annotations

import functools
import itertools
import os
import sys
import threading
import time
from collections.abc import Callable
from typing import Any, Final

from celery.concurrency.base import BasePool, apply_target

from clusterkit.runtime.util.subprocesses import SharedRun

#: Seconds between checks whether the tasks of a stopping pool have finished.
_POLL_INTERVAL: Final = 0.05
#: Seconds that a terminated task has to end its own subprocesses.
_GRACE: Final = 5.0


class Greenlets:
    """Makes Celery's gevent ``pool`` use one greenlet per task instead of two.

    Create this object before the pool starts.
    """

    def __init__(self, pool: BasePool) -> None:
        import gevent  # noqa: PLC0415 - optional dependency

        self._pool, self._spawn = pool, gevent.spawn
        #: Job ids for ``terminate_job``. Celery uses the greenlet's ``id()``, which is soon reused.
        self._ids = itertools.count(1)
        pool.on_apply, pool.on_stop = self._apply, self._wait

    @property
    def _slots(self) -> Any:
        return self._pool._pool._semaphore

    def _apply(self, *job: Any, callback: Callable[..., Any], accept_callback: Any, **_: Any) -> None:
        self._slots.acquire()
        self._spawn(self._run, next(self._ids), *job, callback, accept_callback)

    def _wait(self) -> None:
        while self._slots.counter < self._pool.limit:
            time.sleep(_POLL_INTERVAL)

    def _run(self, job_id: int, *job: Any) -> None:
        running = self._pool._pool_map
        running[job_id] = self._pool.getcurrent()
        try:
            apply_target(*job, pid=job_id)
        finally:
            del running[job_id]
            self._slots.release()


def semaphore_of(pool: BasePool) -> Any:
    """Return the semaphore that counts how many more tasks a gevent or eventlet ``pool`` can start."""
    return pool._pool.sem if hasattr(pool._pool, "sem") else pool._pool._semaphore


def greenlet_of(pool: BasePool, job_id: int) -> Any:
    """Return the greenlet of the task whose ``worker_pid`` is ``job_id``, or None if it has finished."""
    return pool._pool_map.get(job_id)


def resize(pool: BasePool, size: int) -> None:
    """Set the concurrency of a gevent or eventlet ``pool``.

    Before Celery 5.7, ``grow`` wakes no waiting task, and on gevent it leaves ``pool.limit`` unchanged.
    """
    slots, change = semaphore_of(pool), size - pool.limit
    pool.limit = pool._pool.size = size
    slots.counter += min(change, 0)
    for _ in range(change):
        slots.release()


def wait_for_eventlet(sender: BasePool, **_: Any) -> None:
    """Poll until the eventlet pool ``sender`` has no running tasks. eventlet's own wait can hang."""
    while sender._pool.running():
        time.sleep(_POLL_INTERVAL)


def mark_terminated_greenlets(pool: BasePool) -> None:
    """Patch ``pool.terminate_job`` so that `is_terminated` returns True in a greenlet that it kills.

    Celery 5.7 reports a killed greenlet's task as successful, and the worker must ignore that report.
    Otherwise a task that was killed after a lost connection would count as done, and be skipped when the
    broker redelivers it.

    The patched method does not wait. Celery's would block all control commands on eventlet, for as long as
    the task catches the interruption.
    """
    terminate = pool.terminate_job

    def terminate_job(pid: int, signal: int | None = None) -> None:
        greenlet = pool._pool_map.get(pid)
        if greenlet is None:
            return
        greenlet.terminated_by_worker = True
        if is_terminated():  # a task that was revoked before it started terminates its own greenlet
            return
        run = (greenlet.gr_context or {}).get(SharedRun.current)
        if (
            run and run.number
        ):  # the task may never end otherwise, because `with Popen()` waits for its process
            timer = threading.Timer(_GRACE, run.kill)
            timer.daemon = True
            timer.start()
        if hasattr(greenlet, "wait"):  # eventlet
            greenlet.kill()
        else:
            terminate(pid, signal)

    pool.terminate_job = terminate_job


def is_terminated() -> bool:
    """Return whether the worker is killing the current greenlet."""
    greenlet = sys.modules.get("greenlet")
    return greenlet is not None and getattr(greenlet.getcurrent(), "terminated_by_worker", False)


def patch_subprocess_fork() -> None:
    """Keep other greenlets from running in the child of a ``subprocess`` call, between fork and exec.

    gevent 26.9 uses ``os.fork``, which runs the ``os.register_at_fork`` hooks. If a hook blocks, as that of
    OpenTelemetry 1.46 does, all greenlets resume in the child: they run tasks and read the worker's messages.
    """
    from gevent import getcurrent, subprocess  # noqa: PLC0415 - optional dependency

    fork: Callable[[], int] = getattr(subprocess.fork, "__wrapped__", subprocess.fork)

    @functools.wraps(fork)
    def fork_without_switching() -> int:
        # gevent calls `switch_out` before a greenlet yields.
        getcurrent().switch_out = functools.partial(_raise_in_child, os.getpid())
        try:
            return fork()
        finally:
            del getcurrent().switch_out

    subprocess.fork = fork_without_switching


def _raise_in_child(parent: int) -> None:
    if os.getpid() != parent:
        sys.unraisablehook = lambda _: None  # Python would print the error, which is expected
        raise RuntimeError(
            "an os.register_at_fork hook blocked in a new subprocess and was interrupted, because gevent"
            " would otherwise run the worker's tasks in that subprocess. The subprocess still starts;"
            " to avoid this error, remove blocking calls from the after_in_child hook"
        )
