"""The records that a prefork node's main process and its pool processes exchange about each task.

Pickling a named tuple looks up its class, which costs more than pickling its values. So a `Record`, which is
written for every task, crosses to the main process as plain tuples.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from clusterkit.runtime.core.store.write_behind import Write


class ParsedJob(NamedTuple):
    """A task whose message the main process has parsed: the arguments of Celery's ``fast_trace_task``."""

    name: str
    id: str
    headers: dict[str, Any]
    """The fields of the request, which include the message's headers."""
    body: Any
    content_type: str | None
    content_encoding: str | None


class Start(NamedTuple):
    """The pool process in which a task has started, and the time on the monotonic clock."""

    pid: int
    time: float


class Summary(NamedTuple):
    """The metrics and events of a success on the fast path. Durations are in seconds."""

    name: str
    display_name: str
    sender: str | None
    """The `sender_of` its message."""
    waited: float | None
    """The time from publish to start, if known."""
    runtime: float
    received_event: str = ""
    """As in `fast_path.Call`. This field and the following ones are set only if the task sends events."""
    started_prefix: str = ""
    succeeded_prefix: str = ""
    started: float = 0.0
    """A Unix time, like ``ended``."""
    ended: float = 0.0
    cpu: float | None = None
    memory: int | None = None
    result: str = ""
    """The masked text of the result."""


class Outcome(NamedTuple):
    """What Celery's tracer has returned or raised for a task."""

    value: Any
    """The tracer's result, or the ``ExceptionInfo`` of its error. None if the pool process has left the
    message to the main process. With a ``summary``, the result is `runs.packed`."""
    summary: Summary | None = None
    has_raised: bool = False


class Record(NamedTuple):
    """A task that a pool process has finished. Times are on the monotonic clock."""

    pid: int
    started: float
    ended: float
    outcome: Outcome
    lines: list[str]
    """The log lines that the main process must write."""
    write: Write | None
    """The result that the main process must store."""

    def packed(self) -> tuple[Any, ...]:
        """Return the arguments of `unpacked`."""
        pid, started, ended, (value, summary, has_raised), lines, write = self
        outcome = value, summary and tuple(summary), has_raised
        return pid, started, ended, outcome, lines, write and tuple(write)

    def __reduce__(self) -> tuple[Any, ...]:
        return unpacked, self.packed()


def unpacked(*values: Any) -> Record:
    """Return the `Record` whose `packed` form is ``values``."""
    pid, started, ended, (value, summary, has_raised), lines, write = values
    outcome = Outcome(value, summary and Summary(*summary), has_raised)
    return Record(pid, started, ended, outcome, lines, write and Write(*write))
