"""Records whether the broker has confirmed a new message for a task that runs in this process.

Celery takes any ``Retry`` as proof of such a message, and acknowledges the old one. The exception itself
cannot tell, because an app may send the message in its own way, and raise a ``Retry`` that it has created.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import Final


class Run:
    """One run of the task ``name``, for the duration of a ``with`` block."""

    __slots__ = ("has_copy", "has_retry", "id", "name")

    def __init__(self, name: str, task_id: str) -> None:
        self.name, self.id = name, task_id
        #: Whether a message with the task's id is confirmed, and whether one with only the task's name is.
        self.has_retry = self.has_copy = False

    def __enter__(self) -> None:
        current.set(self)
        _runs.add(self)

    def __exit__(self, *_: object) -> None:
        _runs.discard(self)


current: Final[ContextVar[Run]] = ContextVar("run")
_runs: Final[set[Run]] = set()


def expect(name: str, task_id: str) -> Callable[[], None]:
    """Return the function to call when the broker has confirmed the message of this task.

    The runs are chosen before the publish, because the retry itself can start before its confirm arrives.
    """
    sender = current.get(None)
    is_helper = sender not in _runs  # a thread that a task has started, which may act for any run
    runs = [
        run
        for run in _runs.copy()
        if run.id == task_id or (run.name == name and (is_helper or run is sender))
    ]

    def confirm() -> None:
        for run in runs:
            if run.id == task_id:
                run.has_retry = True
            else:
                run.has_copy = True

    return confirm
