"""Lets a pool process hand a task's encoded success to its main process, instead of waiting for the store.

`worker.execute.hand_over` decides which tasks may do so, and `worker.settle.commits` stores the results.
"""

from __future__ import annotations

import contextlib
import time
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final, NamedTuple

#: The most bytes of a result, and of a chord member's request. A batch's shared memory must hold several.
LARGEST: Final = 16_384
#: Seconds from which a task stores its own result, because the store's share of its time is small.
LONGEST: Final = 1.0
#: Seconds below which a task with next steps stores its own result. Handing it over ends the batch, which
#: costs more than a fast disk does. A slow disk alone exceeds this, because the task waits for the broker.
_SHORTEST_STEP: Final = 0.005


class Write(NamedTuple):
    """A success that is not stored yet. ``expires`` is in seconds; 0 means never."""

    key: bytes
    value: bytes
    expires: int
    command: list[bytes]
    """The command that stores it. A chord member's also counts it, unless that needs more than a count."""
    member: bytes = b""
    """What else is needed to count a chord member, pickled."""


@dataclass(slots=True)
class Offer:
    """The main process's offer to store the success of one run. As a context manager, it times a write."""

    is_open: bool
    """If not, the task stores its own result, but the offer still records whether it had to."""
    started: float
    """On the monotonic clock."""
    key: bytes | None = None
    """The result's key. Set once the function has returned, and only if no code of the app follows."""
    has_next_steps: bool = False
    write: Write | None = None
    waited: float = 0.0
    """Seconds that the task has waited for its own write."""
    could_hand_over: bool = False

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
    shortest = _SHORTEST_STEP if offer.has_next_steps else 0
    offer.could_hand_over = size <= LARGEST and shortest <= time.monotonic() - offer.started < LONGEST
    return offer if offer.could_hand_over and offer.is_open else None


def timed() -> contextlib.AbstractContextManager[None]:
    """Return a context manager for the write with which a task stores its own success."""
    return current.get() or _UNTIMED
