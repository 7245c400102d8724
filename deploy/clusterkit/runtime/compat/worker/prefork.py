"""Fixes for Celery's prefork pool, and access to the private state of the underlying billiard pool.

In billiard 4, a pool process exits by itself at ``max_tasks_per_child`` or ``max_memory_per_child``. The
process logs no reason, and checks its peak memory rather than its current memory. A task that is sent to the
exiting process has to wait for the replacement process (celery #9588). With this module, the worker's main
process checks the limits and replaces the pool processes.
"""

from __future__ import annotations

import contextlib
import functools
import math
import os
import signal
import threading
import time
import weakref
from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from billiard.pool import RUN
from celery.concurrency.asynpool import AsynPool
from celery.utils.log import get_logger

from clusterkit.runtime.compat import versions
from clusterkit.runtime.compat.backports import backport_worker
from clusterkit.runtime.compat.profiling import pool_probes
from clusterkit.runtime.util import subprocesses
from clusterkit.runtime.util.memory import resident

if TYPE_CHECKING:
    from collections.abc import Callable

    from celery.concurrency.base import BasePool

logger = get_logger(__name__)

_Pool: Any = versions.base_class(AsynPool, backport_worker.Pool)
_KIB: Final = 1024
#: Seconds between checks whether an exiting process has exited.
_POLL_INTERVAL: Final = 0.1
#: Seconds that a terminated process has to exit, as with `docker stop`. An async task may use 5 of them.
KILL_AFTER = 10.0
#: A new process may take this many times as long to start as the slowest one so far.
_START_FACTOR: Final = 3


@dataclass
class Limits:
    """The limits of a pool process: the number of tasks it may still start, and its maximum memory in KiB."""

    tasks: float = math.inf
    memory: int | None = None

    def reached(self) -> bool:
        """Return whether this process must not start another task."""
        return self.tasks <= 0 or bool(self.memory and resident(os.getpid()) > self.memory)


#: Set before the pool forks, so each process counts down its own copy.
limits: Final = Limits()


def _counted(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    limits.tasks -= 1
    return function(*args, **kwargs)


class Pool(_Pool):
    """Celery's process pool, changed so that the main process replaces children at a task or memory limit."""

    #: A process is stopped after its job if it has this index or a higher one, or if there are more processes
    #: than ``size_limit``. A busy pool may have no idle process to stop: billiard 4.3 (`_maintain_pool`)
    #: admits an extra job for each process that exits, and that job takes the next free process.
    index_limit: float = math.inf
    size_limit: float = math.inf

    def __init__(
        self,
        *args: Any,
        maxtasksperchild: int | None = None,
        max_memory_per_child: int | None = None,
        **options: Any,
    ) -> None:
        self.max_tasks, self._max_kib = maxtasksperchild, max_memory_per_child
        self.replaced: Counter[str] = Counter(tasks=0, memory=0, died=0)
        self._done: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()
        #: Process id -> the tracker of its task's subprocesses.
        self.trackers: dict[int, subprocesses.Tracker] = {}
        #: Process id -> the timer that kills this terminated process.
        self._kills: dict[int, threading.Timer] = {}
        #: Process id -> when it was forked, until it is ready for tasks.
        self._starting: dict[int, float] = {}
        limits.tasks, limits.memory = maxtasksperchild or math.inf, max_memory_per_child
        super().__init__(*args, **options)

    def apply_async(self, func: Callable[..., Any], args: Any = (), *more: Any, **options: Any) -> Any:
        """Submit a job, and count it towards the ``max_tasks_per_child`` of the process that runs it."""
        if self.max_tasks:
            func, args = _counted, (func, *args)
        return super().apply_async(func, args, *more, **options)

    def register_with_event_loop(self, hub: Any) -> None:
        """Register with the event loop ``hub``, and skip Celery's ``on_poll_start`` if no write is pending.

        That callback makes a system call for every pool process in each iteration of the loop.
        """
        super().register_with_event_loop(hub)
        if (check := self.on_poll_start) in hub.on_tick:  # not after a reconnect
            hub.on_tick.remove(check)
            hub.on_tick.add(lambda: (self.outbound_buffer or hub.writers) and check())

    def terminate_job(self, pid: int, sig: int | None = None) -> None:
        """Signal the process ``pid``, give it no further job, and kill it if it has not exited in time.

        Its task may be blocked in C, or catch or ignore the signal. SIGUSR1 asks for no exit: it only raises
        ``SoftTimeLimitExceeded`` in the task.
        """
        if tracker := self.trackers.get(pid):
            tracker.terminate()
        super().terminate_job(pid, sig)
        process, _ = self._process_by_pid(pid)
        if process is None or sig == signal.SIGUSR1 or pid in self._kills:
            return
        self._all_inqueues.discard(process.inqW_fd)
        self._busy_workers.discard(process.inqW_fd)  # Celery compares the two sizes to find an idle process
        # A thread, because the event loop fires no timers while the broker is unreachable.
        timer = self._kills[pid] = threading.Timer(KILL_AFTER, _kill, (process,))
        timer.daemon = True
        timer.start()

    def on_job_ready(self, job: Any, i: Any, obj: Any, inqW_fd: int) -> None:  # noqa: N803 - billiard's names
        """Handle a finished job. Replace the job's process if it has reached its task or memory limit."""
        conclude = getattr(self._cache.get(job), "conclude", None)
        tasks = conclude() if conclude else 1  # first: it may write a job to an idle process
        super().on_job_ready(job, i, obj, inqW_fd)
        process = self._fileno_to_inq.get(inqW_fd)
        if process is not None and process.pid in self._kills and self._state == RUN:
            _retire(self, process)  # its task has survived the signal, and ended
        if process is None or inqW_fd not in self._all_inqueues or self._state != RUN:
            return
        done = self._done[process] = self._done.get(process, 0) + tasks
        memory = resident(process.pid) if self._max_kib else 0
        if process.index >= self.index_limit or self._processes > self.size_limit:
            _remove(self, process)
        elif self._max_kib and memory > self._max_kib:
            logger.warning(
                "pool process %d is replaced after %d tasks: it has %d MiB of memory, more than the %d MiB of"
                " max_memory_per_child",
                process.pid,
                done,
                memory // _KIB,
                self._max_kib // _KIB,
            )
            self.replaced["memory"] += 1
            _retire(self, process)
        elif self.max_tasks and done >= self.max_tasks:
            logger.info("pool process %d is replaced after %d tasks: max_tasks_per_child", process.pid, done)
            self.replaced["tasks"] += 1
            _retire(self, process)

    def _create_worker_process(self, i: int) -> Any:
        tracker = subprocesses.Tracker()
        process = pool_probes.fork(functools.partial(super()._create_worker_process, i))
        self.trackers[process.pid] = tracker
        self._starting[process.pid] = time.monotonic()
        return process

    def on_process_alive(self, pid: int) -> None:
        """Handle a process that has finished ``worker_process_init``."""
        self._allow_for_start(pid)
        super().on_process_alive(pid)

    def _allow_for_start(self, pid: int) -> None:
        """Extend ``worker_proc_alive_timeout`` after a slow start, or after a start that it has cut short.

        Celery exempts the first processes from that limit. A node with a slow ``worker_process_init`` would
        therefore start, and then kill every replacement.
        """
        if forked := self._starting.pop(pid, None):
            needed = _START_FACTOR * (time.monotonic() - forked)
            self._proc_alive_timeout: float = max(self._proc_alive_timeout, needed)

    def _event_process_exit(self, hub: Any, proc: Any) -> None:
        # A process closes its pipes just before it exits. If it is still alive, Celery 5.7 waits another 5 s.
        super()._event_process_exit(hub, proc)
        if self._state == RUN and proc in self._pool:
            hub.call_later(_POLL_INTERVAL, self._event_process_exit, hub, proc)

    def _join_exited_workers(self, shutdown: bool = False) -> Any:  # noqa: FBT001, FBT002 - billiard's signature
        before = tuple(self._pool)
        try:
            return super()._join_exited_workers(shutdown)
        finally:
            exited = set(before) - set(self._pool)
            for process in exited:
                pool_probes.probes.pop(process.pid, None)
                self._allow_for_start(process.pid)
                if timer := self._kills.pop(process.pid, None):
                    timer.cancel()
                if tracker := self.trackers.pop(process.pid, None):
                    tracker.kill()
            if self._state == RUN:
                self.replaced["died"] += sum(not process._controlled_termination for process in exited)


def _kill(process: Any) -> None:
    if process._popen.returncode is None:  # not yet reaped, so the id is still its own
        logger.warning(
            "pool process %d is killed: it has not exited %g s after it was terminated",
            process.pid,
            KILL_AFTER,
        )
        with contextlib.suppress(ProcessLookupError):
            os.kill(process.pid, signal.SIGKILL)


def inner(pool: BasePool) -> Any:
    """Return the underlying pool, such as billiard's, that Celery's ``pool`` wraps, or None."""
    return getattr(pool, "_pool", None)


def jobs(pool: BasePool) -> dict[int, Any]:
    """Return the unfinished jobs of a prefork ``pool`` by id."""
    return dict(pool._pool._cache)


def track_job(job: Any, conclude: Callable[[], int]) -> int:
    """Register the callback ``conclude`` for when the pool finishes ``job``, and return the job's id.

    A job can be a batch of tasks, and ``conclude`` must return how many of them ran. The callback runs before
    the process gets its next job, so it can resubmit the batch's unstarted tasks ahead of newer tasks.
    """
    job.conclude = conclude
    return int(job._job)


def write_jobs(pool: BasePool, hub: Any) -> None:
    """Send the submitted jobs to the idle processes of ``pool`` now.

    Celery would leave the processes idle until the next iteration of the event loop ``hub``.
    """
    processes = pool._pool
    idle = processes._all_inqueues - processes._busy_workers
    if idle and hub.consolidate_callback:
        hub.consolidate_callback(list(idle))


def discard_unsent_jobs(pool: BasePool) -> dict[int, Any]:
    """Discard the jobs that ``pool`` has not yet sent to a process. Return the remaining jobs by id."""
    if inner(pool) is None:  # a cold shutdown stops the pool before the consumer
        return {}
    pool._pool.outbound_buffer.clear()
    for job in jobs(pool).values():
        if not job._write_to:
            job.discard()
    return jobs(pool)


def harden(pool: BasePool, propagated: tuple[type[BaseException], ...]) -> None:
    """Fix two defects of a prefork ``pool`` that has just registered with the event loop.

    First, an error in handling a process's result no longer stops the event loop, but is logged. Errors of
    the classes in ``propagated`` are still raised. Second, a hard time limit is enforced on time even if it
    is shorter than the soft time limit.
    """
    processes = inner(pool)
    if hasattr(processes, "on_timeout_set"):
        processes.on_timeout_set = _lower_limit_first(processes.on_timeout_set)
    handlers = getattr(getattr(processes, "_result_handler", None), "state_handlers", {})
    for state, handle in handlers.items():
        if not isinstance(handle, _LoggedHandler):
            handlers[state] = _LoggedHandler(handle, propagated)


class _LoggedHandler:
    def __init__(self, handle: Callable[..., Any], propagated: tuple[type[BaseException], ...]) -> None:
        self._handle = handle
        # Celery treats a KeyError as a message of an unknown type.
        self._propagated: tuple[type[BaseException], ...] = (KeyError, *propagated)

    def __call__(self, *args: Any) -> Any:
        try:
            return self._handle(*args)
        except self._propagated:
            raise
        except Exception:
            logger.exception("cannot handle a message from a pool process: %r", args[:2])


def _lower_limit_first(set_limits: Callable[..., None]) -> Callable[..., None]:
    def set_lower(job: Any, soft: float | None, hard: float | None) -> None:
        set_limits(job, None if soft and hard and hard <= soft else soft, hard)

    return set_lower


def process_ids(pool: BasePool) -> list[int]:
    """Return the process ids of a prefork ``pool``. A stopped pool has none."""
    return [process.pid for process in pool._pool._pool] if inner(pool) else []


def resize(pool: BasePool, wanted: int, max_starts: int, *, by_index: bool = False) -> None:
    """Move ``pool`` towards ``wanted`` processes: start up to ``max_starts``, or stop surplus ones.

    With ``by_index``, the processes that stay are those with the indexes below ``wanted``.
    """
    processes = pool._pool
    if by_index:
        processes.index_limit = wanted
        for process in _idle(processes):
            if process.index >= wanted:
                _remove(processes, process)
    else:
        processes.size_limit = wanted
    change = wanted - processes._processes
    if change > 0:
        count = min(change, max_starts)
        processes._processes += count  # `grow` would also admit more tasks than there are slots
        processes.on_grow(count)
        processes.maintain_pool()
        logger.info("pool: %d processes", processes._processes)
    elif change < 0 and not by_index:
        for process in _idle(processes)[:-change]:
            _remove(processes, process)


def _idle(pool: AsynPool) -> list[Any]:
    unfinished = list(pool._cache.values())
    assigned = {id(each) for job in unfinished for each in (job._write_to, job._scheduled_for) if each}
    working = {pid for job in unfinished for pid in job.worker_pids()}
    return [
        process
        for process in pool._pool
        if process.inqW_fd in pool._all_inqueues  # started, and not retired yet
        and process.inqW_fd not in pool._busy_workers
        and process.inqW_fd not in pool._active_writes
        and id(process) not in assigned
        and process.pid not in working
    ]


def _remove(pool: AsynPool, process: Any) -> None:
    pool._processes -= 1  # so that it is not replaced
    if pool._processes == pool.size_limit:
        logger.info("pool: %d of its processes left", pool._processes)
    _retire(pool, process)


def _retire(pool: AsynPool, process: Any) -> None:
    pool._all_inqueues.discard(process.inqW_fd)
    process._controlled_termination = True  # suppresses the error in the log
    process.inq.put(None)


def acceptance(job: Any) -> tuple[int, float]:
    """Return the pid of the pool process that has accepted ``job``, and the monotonic time of that."""
    return job._worker_pid, job._time_accepted
