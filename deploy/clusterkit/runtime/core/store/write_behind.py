"""Write-behind of results: a pool process passes a success to its main process, which stores it later.

`worker.execute.hand_over` decides which tasks may do so, and `worker.settle.commits` stores the results.

On stock Celery, a process has stored a result before it does anything else. `flush` keeps that order for
whatever can observe it: every store command and every task message waits for the results that its process
has handed over. A run that does either stores its own result, since another task may act on it.
"""

from __future__ import annotations

import contextlib
import math
import mmap
import os
import time
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from clusterkit.runtime.core import server_waits

#: The size in bytes above which a task stores its own result. A batch's shared memory must hold several.
LARGEST: Final = 16_384
#: The run time in seconds from which a task stores its own result, because the write then adds little.
LONGEST: Final = 1.0
#: The byte that a pool process writes to the `Backlog`'s pipe to request a commit.
REQUEST: Final = b"?"
#: The shortest and the longest seconds between two checks for a commit.
_POLL_INTERVALS: Final = 0.0005, 0.05


class Write(NamedTuple):
    """A success that is not stored yet. ``expires`` is in seconds; 0 means never."""

    key: bytes
    value: bytes
    expires: int
    command: list[bytes]
    """The command that stores it."""
    is_member: bool = False
    """Whether the command also counts the task for its chord. It refuses to count the last member."""


class Backlog:
    """A pool process's results that may not be stored yet. The main process creates it before it forks."""

    def __init__(self) -> None:
        #: Wakes the main process's event loop.
        self.pipe = os.pipe()
        for end in self.pipe:
            os.set_blocking(end, False)
        #: A monotonic time in shared memory. All results handed over before it are stored or requeued.
        self.stored_until = memoryview(mmap.mmap(-1, 8)).cast("d")
        #: When this process requested a commit. Infinite if it has handed over a result since then.
        self._requested = 0.0

    def add(self) -> None:
        """Record that this process has handed over a result."""
        self._requested = math.inf

    def request(self) -> None:
        """Ask the main process to store this process's results now, and not at the end of the batch."""
        if self._requested == math.inf:
            self._requested = time.monotonic()
            with contextlib.suppress(BlockingIOError):  # the pipe is full of such requests
                os.write(self.pipe[1], REQUEST)

    def wait(self) -> None:
        """Wait until the results of this process are stored."""
        self.request()
        requested, (shortest, longest) = self._requested, _POLL_INTERVALS
        if self.stored_until[0] < requested:
            with server_waits.request():
                while self.stored_until[0] < requested:
                    time.sleep(min(shortest + (time.monotonic() - requested) / 20, longest))


#: None outside a prefork node with group commits.
backlog: Backlog | None = None
#: The number of this process's store commands and task messages, in any thread.
_operations = 0


@dataclass(slots=True)
class WriteBuffer:
    """Holds one run's result for the main process. As a context manager, it times the task's own write."""

    is_open: bool
    """Whether the buffer accepts the result. If not, it only measures the task's own write."""
    started: float
    """When the run started, on the monotonic clock."""
    reserve_member: Callable[[str], bool]
    """Takes a chord's group id, and returns whether this process will run another member next."""
    key: bytes | None = None
    """The result's key. Set once the function has returned, and only if no code of the app follows."""
    write: Write | None = None
    write_through: Callable[[], object] | None = None
    """Stores the buffered result from this process after all."""
    waited: float = 0.0
    """Seconds that the task has waited for its own write."""
    is_eligible: bool = False
    """Whether the run met all conditions for a write-behind, even if the buffer is not open."""
    operations: int = field(default_factory=lambda: _operations)
    """The value of `_operations` when the run started."""

    def __enter__(self) -> None:
        self.waited -= time.monotonic()

    def __exit__(self, *_: object) -> None:
        self.waited += time.monotonic()


#: None outside the batches of a prefork node.
current: Final[ContextVar[WriteBuffer | None]] = ContextVar("write_buffer", default=None)
_UNTIMED: Final = contextlib.nullcontext()


def open_for(key: bytes, size: int) -> WriteBuffer | None:
    """Return the buffer for the result ``key`` of ``size`` bytes, or None if the caller must store it."""
    buffer = current.get()
    if buffer is None or buffer.key != key:
        return None
    buffer.key = None
    is_short = time.monotonic() - buffer.started < LONGEST
    buffer.is_eligible = size <= LARGEST and is_short and buffer.operations == _operations
    return buffer if buffer.is_eligible and buffer.is_open else None


def flush() -> None:
    """Wait until this process's results are stored. Call this before each store command and task message."""
    global _operations  # noqa: PLW0603 - a context variable would miss the task's threads
    if backlog is None:
        return
    _operations += 1
    backlog.wait()
    if (buffer := current.get()) and buffer.write and buffer.write_through:  # code that wraps Celery's tracer
        buffer.write = None
        buffer.write_through()


def timed() -> contextlib.AbstractContextManager[None]:
    """Return a context manager for the write with which a task stores its own success."""
    return current.get() or _UNTIMED
