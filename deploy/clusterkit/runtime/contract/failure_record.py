"""The queue of failed tasks, and the header in which a worker describes a failure."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass, fields
from typing import Any, Final, Self

from clusterkit.runtime.contract.headers import FAILURE

#: The name of the exchange and of the queue that keep a copy of each failed task's message.
FAILED: Final = "celery.failed"
#: The fraction of `capacity` from which the status and an alert report the queue as nearly full.
NEARLY_FULL: Final = 0.8
#: The message of Celery's `MaxRetriesExceededError`, to the end of the text or the next chained exception.
#: A `repr` may escape the apostrophe. `(?!{)` skips the format string, which a traceback can quote.
_RETRY_ARGUMENTS: Final = re.compile(
    r"(Can\\*'t retry (?!{)[^\n]{0,1000}?\]) args:.*?(?=\n\n(?:During handling|The above exception)|\Z)",
    re.DOTALL,
)


def without_arguments(text: str) -> str:
    """Return the error or traceback ``text`` without the task arguments in Celery's "Can't retry" message.

    The arguments may be sensitive, and that message shows them even if the caller hid them with `argsrepr`.
    """
    return _RETRY_ARGUMENTS.sub(r"\1", text)


@dataclass(frozen=True)
class Failure:
    """The details of a task's failure, which a worker attaches to the message's copy in `celery.failed`.

    Do not rename the fields: stored messages use their names as keys in the `clusterkit-failure` header.
    """

    kind: str
    """The exception's class name. Contains no message data."""
    error: str
    """The exception's ``repr``."""
    traceback: str
    node: str
    queue: str
    time: str
    """In ISO 8601, by the worker's clock."""
    release: str = ""
    """The id of the release that ran the task."""

    def to_header(self) -> dict[str, str]:
        """Return the value of the `clusterkit-failure` header, escaping text that UTF-8 cannot encode."""
        return {name: text.encode(errors="backslashreplace").decode() for name, text in asdict(self).items()}

    @classmethod
    def of(cls, headers: dict[str, Any]) -> Self | None:
        """Return the failure described by the `clusterkit-failure` entry of ``headers``, or None if absent.

        Also return None if there is an `x-death` header, which means that RabbitMQ dead-lettered the message.
        """
        record = headers.get(FAILURE)
        if not isinstance(record, dict) or "x-death" in headers:
            return None
        return cls(**{field.name: str(record.get(field.name) or "") for field in fields(cls)})


def capacity(policy: Mapping[str, Any], messages: int, size: int) -> int:
    """Return how many failed tasks the queue `celery.failed` holds before RabbitMQ refuses more.

    ``policy`` is the queue's effective policy. The queue now has ``messages`` with ``size`` bytes of bodies,
    and further messages are assumed to have the same average size. Return 0 if there is no limit.
    """
    limits = [policy.get("max-length")]
    if messages and size and "max-length-bytes" in policy:
        limits.append(max(policy["max-length-bytes"] * messages // size, 1))
    return min(filter(None, limits), default=0)
