"""Kills the subprocesses of an interrupted task, so that they do not run beside the task's next run.

A process that runs tasks carries a *mark*, which all its descendants inherit. The mark is the soft limit
RLIMIT_LOCKS, which Linux has ignored since 2.4.25 (getrlimit(2)). A process group would miss a subprocess
with a new session, and an environment variable one with its own environment. A cgroup would need privileges
that a container lacks.

Greenlets and coroutines share their process, so it takes a task's mark only while that task starts a
subprocess (`SharedRun`). Changing the mark at each switch would slow down all tasks.

The watchdog's monitor imports this file, so import only the standard library here.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import mmap
import os
import resource
import signal
import sys
from collections.abc import Callable
from contextvars import ContextVar
from zlib import crc32

#: The module `resource` has no name for it.
_RLIMIT_LOCKS = 10
#: A mark has 63 bits: the upper 31 identify the worker node, and the others the run of a task.
_RUN_BITS = 32
_MARK_BYTES = 8
#: The random number of this worker node. Its top bit keeps a mark above any limit that an operator would set.
NODE = 1 << 30 | int.from_bytes(os.urandom(4)) >> 2
_numbers = itertools.count()


def is_supported() -> bool:
    """Return whether this process can carry a mark."""
    return sys.platform == "linux" and resource.getrlimit(_RLIMIT_LOCKS)[1] == resource.RLIM_INFINITY


def set_mark(run: int = 0) -> int:
    """Mark this process and its future subprocesses as those of this node and of ``run``. Return the mark."""
    mark = NODE << _RUN_BITS | run
    resource.setrlimit(_RLIMIT_LOCKS, (mark, resource.RLIM_INFINITY))
    return mark


class Tracker:
    """Holds the mark of the task that one pool process runs. Create it before the fork, to share it."""

    #: The newest tracker, which in a pool process is that process's own.
    latest: Tracker | None = None

    def __init__(self) -> None:
        #: The mark of the running task, and that of the latest task that the node has terminated.
        self._mark = memoryview(mmap.mmap(-1, 2 * _MARK_BYTES)).cast("q")
        Tracker.latest = self

    def begin(self, task_id: str) -> None:
        """Attribute the subprocesses that this process starts from now on to the task ``task_id``."""
        self._mark[0] = set_mark(crc32(task_id.encode(), os.getpid()))

    def end(self) -> None:
        """Record that the task has finished. Subprocesses that it has left running are spared."""
        self._mark[0] = self._mark[1] = 0

    def terminate(self) -> None:
        """Record that the running task is being terminated. Its process may survive the signal."""
        self._mark[1] = self._mark[0]

    @property
    def is_terminated(self) -> bool:
        """Whether `terminate` was called for the running task."""
        return bool(self._mark[1] == self._mark[0])

    def kill(self, spare: int = 0) -> None:
        """Kill the subprocesses of the unfinished task, if any, but not the process ``spare``."""
        if mark := self._mark[0]:
            _kill(range(mark, mark + 1), spare)


class SharedRun:
    """The run of a task in a process that runs others too. Call `mark_each_start` first."""

    current: ContextVar[SharedRun | None] = ContextVar("shared_run", default=None)
    #: The run's part of the mark, from its first subprocess on.
    number = 0

    def kill(self) -> None:
        """Kill the subprocesses of this run."""
        if self.number:
            mark = NODE << _RUN_BITS | self.number
            _kill(range(mark, mark + 1))


def _current_number() -> int:
    """Return the number for `set_mark` of the current `SharedRun`, or 0 outside one."""
    run = SharedRun.current.get()
    if run and not run.number:
        run.number = next(_numbers) % (2**_RUN_BITS - 1) + 1
    return run.number if run else 0


@functools.cache
def mark_each_start(*, is_green: bool) -> None:
    """Give each process from ``subprocess.Popen`` or ``os.fork`` the mark of the current `SharedRun`."""
    import subprocess  # noqa: PLC0415 - the monitor needs neither
    import threading  # noqa: PLC0415

    # Nothing switches greenlets between the mark and the fork, but threads need a lock.
    create_lock = contextlib.nullcontext if is_green else threading.RLock
    lock, own = create_lock(), 0

    def marking(start: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(start)
        def start_marked(*args: object, **options: object) -> None:
            with lock:
                set_mark(_current_number() or own)
                try:
                    start(*args, **options)
                finally:
                    set_mark(own)

        return start_marked

    def after_fork() -> None:
        nonlocal lock, own
        lock, own = create_lock(), _current_number() or own
        set_mark(own)

    # With eventlet, `check_output` uses a second copy of the module.
    run = getattr(subprocess.check_output, "__globals__", {}).get("run", subprocess.run)
    for popen in {subprocess.Popen, getattr(run, "__globals__", {}).get("Popen", subprocess.Popen)}:
        popen.__init__ = marking(popen.__init__)  # type: ignore[method-assign]
    os.register_at_fork(before=_current_number, after_in_child=after_fork)


def kill_all(node: int) -> None:
    """Kill the subprocesses of all tasks of the worker node whose `NODE` is ``node``."""
    _kill(range(node << _RUN_BITS, (node + 1) << _RUN_BITS))


def _kill(marks: range, spare: int = 0) -> None:
    # Stop them all first: a process could fork meanwhile, or react to the exit of its child.
    stopped: set[int] = set()
    while running := _marked(marks) - stopped - {spare, os.getpid()}:
        _send(running, signal.SIGSTOP)
        stopped |= running
    _send(stopped, signal.SIGKILL)


def _marked(marks: range) -> set[int]:
    pids = set()
    for name in filter(str.isdigit, os.listdir("/proc")):  # noqa: PTH208 - pathlib costs memory
        with contextlib.suppress(OSError):  # it has exited, or belongs to another user
            if resource.prlimit(int(name), _RLIMIT_LOCKS)[0] in marks:
                pids.add(int(name))
    return pids


def _send(pids: set[int], number: int) -> None:
    for pid in pids:
        with contextlib.suppress(OSError):
            os.kill(pid, number)
