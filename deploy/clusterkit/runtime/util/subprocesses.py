"""Kills the subprocesses of an interrupted task, so that they do not run beside the task's next run.

A process that runs tasks carries a *mark*, which all its descendants inherit. The mark is the soft limit
RLIMIT_LOCKS, which Linux has ignored since 2.4.25 (getrlimit(2)). A process group would miss a subprocess
with a new session, and an environment variable one with its own environment. A cgroup would need privileges
that a container lacks.

The watchdog's monitor imports this file, so import only the standard library here.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import resource
import signal
import sys
from zlib import crc32

#: The module `resource` has no name for it.
_RLIMIT_LOCKS = 10
#: A mark has 63 bits: the upper 31 identify the worker node, and the others the run of a task.
_RUN_BITS = 32
_MARK_BYTES = 8
#: The random number of this worker node. Its top bit keeps a mark above any limit that an operator would set.
NODE = 1 << 30 | int.from_bytes(os.urandom(4)) >> 2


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
        self._mark = memoryview(mmap.mmap(-1, _MARK_BYTES)).cast("q")
        Tracker.latest = self

    def begin(self, task_id: str) -> None:
        """Attribute the subprocesses that this process starts from now on to the task ``task_id``."""
        self._mark[0] = set_mark(crc32(task_id.encode(), os.getpid()))

    def end(self) -> None:
        """Record that the task has finished. Subprocesses that it has left running are spared."""
        self._mark[0] = 0

    def kill(self, spare: int = 0) -> None:
        """Kill the subprocesses of the unfinished task, if any, but not the process ``spare``."""
        if mark := self._mark[0]:
            _kill(range(mark, mark + 1), spare)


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
