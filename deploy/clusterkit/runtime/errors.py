"""The exceptions that clusterkit raises. Each error class sets the exit code of a command that fails."""

from __future__ import annotations

import re
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

from kombu.exceptions import EncodeError, OperationalError

if TYPE_CHECKING:
    from clusterkit.runtime.remedies import Remedy

__all__ = [
    "BadInputError",
    "ClusterUnreachableError",
    "ClusterkitError",
    "DeadLetterError",
    "InterruptedByUserError",
    "JobRefusedError",
    "MessageTooLargeError",
    "NoClusterError",
    "NotAllowedError",
    "NotCallableError",
    "PublishTimeoutError",
    "RefusedError",
    "ResultTooLargeError",
    "ResultsExpiredError",
    "TaskFailedError",
    "UnknownTaskError",
    "WaitTimeoutError",
]

#: False where only the library is installed, such as on a web server or a worker host.
IN_CHECKOUT = find_spec("clusterkit.ops") is not None
#: The command's wheel has this library and the guides in `_kit`, in the repository's layout.
KIT = (Path(__file__).parent / "../../..").resolve()


class ClusterkitError(Exception):
    """Base class of clusterkit's errors.

    Attributes:
        next_step (str): How to fix the problem, or an empty string. Tracebacks end with this text.
        remedy (Remedy | None): The same as data, if the error was given it in that form.
        exit_code (int): The exit code of a command that fails with this error.
    """

    exit_code = 1

    def __init__(self, message: str, *, next_step: str | Remedy = "") -> None:
        super().__init__(message)
        self.remedy = None if isinstance(next_step, str) else next_step
        next_step = str(next_step)
        if not IN_CHECKOUT and "clusterkit " in next_step:
            next_step += " (an operator runs clusterkit on the control machine)"
        self.next_step = next_step
        if next_step:
            self.add_note(f"next: {self.next_step}")


class BadInputError(ClusterkitError):
    """An argument is invalid. Command-line usage errors have the same exit code."""

    exit_code = 2


class MessageTooLargeError(BadInputError, EncodeError):
    """A message exceeds the broker's size limit and was not sent.

    This is also a kombu `EncodeError`, so Celery fails a task whose result is too large to pass down a chain.
    """


class ResultTooLargeError(BadInputError, EncodeError):
    """A task's return value exceeds the result size limit and was not stored.

    This is also a kombu `EncodeError`, so Celery marks the task as failed and the caller receives this error.
    """


class NotCallableError(BadInputError):
    """`ClusterExecutor` cannot run a function: workers cannot import it or are not allowed to call it."""


class JobRefusedError(BadInputError):
    """A job cannot be resumed, because its name belongs to a job with another task or other items."""


class ResultsExpiredError(BadInputError):
    """Some tasks have no result, and were sent so long ago that their results may have expired."""


class ClusterUnreachableError(ClusterkitError):
    """The broker or the result store did not respond in time."""

    exit_code = 6


class TaskFailedError(ClusterkitError):
    """The task raised an exception, which is the `__cause__` of this error."""

    exit_code = 9


class UnknownTaskError(ClusterkitError):
    """The deployed release has no task with that name."""

    exit_code = 10


class WaitTimeoutError(ClusterkitError):
    """The result was not ready in time. The task is not cancelled."""

    exit_code = 11


class PublishTimeoutError(ClusterkitError, OperationalError):
    """The broker did not confirm a message in time, so the task may or may not run.

    It is also a kombu `OperationalError`, which callers of `apply_async` already handle.
    """

    exit_code = 12


class NoClusterError(ClusterkitError):
    """No usable file with the cluster's addresses and credentials was found, e.g. because of a wrong name."""

    exit_code = 13


class RefusedError(ClusterkitError):
    """The broker refused a message because no queue matches the message or the queue stayed full."""

    exit_code = 14


class NotAllowedError(ClusterkitError):
    """The broker or the result store refused this process's password or denied it a permission."""

    exit_code = 16


class InterruptedByUserError(ClusterkitError):
    """The user pressed Ctrl-C or declined a confirmation prompt."""

    exit_code = 130


class DeadLetterError(Exception):
    """Raised by `AsyncResult.get()` when the task's message was dead-lettered. The text gives the reason."""


def linked(text: str) -> str:
    """Return ``text`` with the full path of each guide that it cites, if the guides are installed."""
    pattern = r"(?<![\w./-])docs/[a-z/-]{1,80}\.md\b"
    full = re.sub(pattern, lambda path: str(KIT / path[0]) if (KIT / path[0]).exists() else path[0], text)
    return full if KIT.name == "_kit" else text


def report(error: ClusterkitError) -> int:
    """Print an error and its next step to standard error, and return its exit code."""
    print(linked(f"error: {error}"), file=sys.stderr)  # noqa: T201
    if error.next_step:
        print(linked(f"next:  {error.next_step}"), file=sys.stderr)  # noqa: T201
    return error.exit_code
