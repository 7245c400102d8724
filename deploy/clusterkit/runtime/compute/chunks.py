"""What a ``ClusterExecutor`` hands to its thread (`dispatch`): chunks of calls, and their queue."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from concurrent.futures import CancelledError, Future
from dataclasses import dataclass
from typing import Any, Protocol

from clusterkit.runtime.compute.attachments import NOTHING, Encoded, Snapshot

#: The calls' return values, and their exceptions by call index.
Outcomes = tuple[list[Any], dict[int, BaseException]]


@dataclass(eq=False)
class Chunk:
    """Calls of one function that are sent to a worker together, in one task message.

    Attributes:
        calls: The arguments of all calls, as JSON.
        count: The number of calls.
        settle: A callback that receives the list of return values and a dict of call index -> exception.
        claim: Whether ``future`` can still be cancelled after the message was sent.
        future: The call's future, if the chunk consists of a single call.
        scope: The id under which the chunk can be cancelled together with others.
        timed_as: The key under which the duration of the calls is recorded. Default: ``function``.
        may_have_started: Whether a worker has announced the start, or the thread may have missed that.
        is_resent: Whether the chunk was sent again, because the store had lost one of its arguments.
    """

    function: str
    calls: Encoded
    count: int
    settle: Callable[[list[Any], dict[int, BaseException]], None]
    stop: bool = False
    claim: bool = False
    flat: bool = False
    common: Encoded = NOTHING
    future: Any = None
    scope: str = ""
    timed_as: str = ""
    sent_at: float = 0.0
    may_have_started: bool = False
    is_resent: bool = False

    @property
    def stored(self) -> tuple[Snapshot, ...]:
        """The large arguments, which must be in the result store before the message is sent."""
        return self.common.stored + self.calls.stored

    def start(self) -> None:
        """Record that a worker has started the calls."""
        self.may_have_started = True
        if self.future is not None and not self.future.running():
            with contextlib.suppress(RuntimeError):
                self.future.set_running_or_notify_cancel()

    def cancel(self) -> None:
        """Mark the calls as cancelled and wake their waiters, once no worker can start them."""
        if self.future is not None:
            Future.cancel(self.future)  # the subclass would ask the result store again
        self.fail(CancelledError())  # only notifies, unless the future is marked as running

    def fail(self, error: BaseException) -> None:
        """Fail every call with ``error``."""
        self.settle(*self.failed(error))

    def failed(self, error: BaseException) -> Outcomes:
        """Return the ``(values, errors)`` pair that reports every call as failed with ``error``."""
        return [None] * self.count, dict.fromkeys(range(self.count), error)


class Work(Protocol):
    """The function calls that were submitted to a ``ClusterExecutor`` but not yet sent to the broker."""

    closed: bool

    @property
    def idle(self) -> bool:
        """Whether no call is waiting to be sent."""

    def close_if_idle(self) -> bool:
        """If every call has been sent, stop accepting calls and return True. Otherwise return False."""

    def take_all(self) -> list[Any]:
        """Remove and return all batches of unsent calls. Each has the methods ``fail`` and ``cancel``."""

    def next_chunk(self, in_flight: int, processes: int, waited: float, /) -> Chunk | None:
        """Return the calls for the next message, or None if nothing should be sent now.

        ``in_flight`` is the number of sent messages that await a result, and ``waited`` is the age of the
        oldest, in seconds. ``processes`` is the number of worker processes that have returned results.
        """

    def measured(self, function: str, count: int, seconds: float) -> None:
        """Record that ``count`` calls of ``function`` took ``seconds``."""
