"""Lets a pool process hand a task's encoded success to its main process, instead of waiting for the store.

`worker.execute.hand_over` decides which tasks may do so, and `worker.settle.commits` stores the results.

On stock Celery, a process has stored a result before it does anything else. `catch_up` keeps that order for
whatever can observe it: every command to the store and every task message waits for the results that its
process has handed over. A run that does either stores its own result, since another task may act on it.
"""

from __future__ import annotations

import contextlib
import math
import mmap
import os
import time
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

from clusterkit.runtime.core import server_waits

if TYPE_CHECKING:
    from collections.abc import Callable

#: The most bytes of a result. A batch's shared memory must hold several.
LARGEST: Final = 16_384
#: Seconds from which a task stores its own result, because the store's share of its time is small.
LONGEST: Final = 1.0
#: What a pool process writes to the `Backlog`'s pipe.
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
        #: Shared: whatever was handed over before this time, on the monotonic clock, is stored or requeued.
        self.stored_until = memoryview(mmap.mmap(-1, 8)).cast("d")
        #: When this process has requested the commit of its results. Infinite if it has yet to.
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
_contacts = 0


@dataclass(slots=True)
class Offer:
    """The main process's offer to store the success of one run. As a context manager, it times a write."""

    is_open: bool
    """If not, the task stores its own result, but the offer still records whether it had to."""
    started: float
    """On the monotonic clock."""
    reserve_member: Callable[[str], bool]
    """Takes a chord's group id, and returns whether this process will run another member next."""
    key: bytes | None = None
    """The result's key. Set once the function has returned, and only if no code of the app follows."""
    write: Write | None = None
    store_itself: Callable[[], object] | None = None
    waited: float = 0.0
    """Seconds that the task has waited for its own write."""
    could_hand_over: bool = False
    contacts: int = field(default_factory=lambda: _contacts)

    def __enter__(self) -> None:
        self.waited -= time.monotonic()

    def __exit__(self, *_: object) -> None:
        self.waited += time.monotonic()


#: None outside the batches of a prefork node.
current: Final[ContextVar[Offer | None]] = ContextVar("offer", default=None)
_UNTIMED: Final = contextlib.nullcontext()


def open_for(key: bytes, size: int) -> Offer | None:
    """Return the offer that takes the result ``key`` of ``size`` bytes. With None, the caller stores it."""
    offer = current.get()
    if offer is None or offer.key != key:
        return None
    offer.key = None
    is_short = time.monotonic() - offer.started < LONGEST
    offer.could_hand_over = size <= LARGEST and is_short and offer.contacts == _contacts
    return offer if offer.could_hand_over and offer.is_open else None


def catch_up() -> None:
    """Store what this process has handed over. Call this before each store command and each task message."""
    global _contacts  # noqa: PLW0603 - a context variable would miss the task's threads
    if backlog is None:
        return
    _contacts += 1
    backlog.wait()
    if (offer := current.get()) and offer.write and offer.store_itself:  # code that wraps Celery's tracer
        offer.write = None
        offer.store_itself()


def timed() -> contextlib.AbstractContextManager[None]:
    """Return a context manager for the write with which a task stores its own success."""
    return current.get() or _UNTIMED
