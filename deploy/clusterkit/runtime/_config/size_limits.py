"""How large a message and a result may be, and how much is kept of a failure."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from kombu.utils import json

from clusterkit.runtime.errors import MessageTooLargeError, ResultTooLargeError

if TYPE_CHECKING:
    from collections.abc import Iterable

#: Bytes that the body of a message may have: `max_message_size` of the broker (role `rabbitmq`).
#: And those of a result, which may be the next task's argument.
LARGEST_MESSAGE: Final = 16 * 2**20
#: Characters that are kept of each text of a failure. Flower has those of 10,000 tasks in its memory.
LONGEST_TEXT: Final = 16_384
#: Characters of JSON up to which other data of a failure, such as a list of mistakes, stay as they are.
_MOST_DATA: Final = 2**20


def check(body: str | bytes, task: Any) -> None:
    """Raise unless the broker takes a message of ``task`` with this body.

    Raises:
        MessageTooLargeError: it does not.
    """
    if len(body) * 4 <= LARGEST_MESSAGE:  # a character has four bytes at most
        return
    size = len(body.encode()) if isinstance(body, str) else len(body)
    if size > LARGEST_MESSAGE:
        raise MessageTooLargeError(
            f"the message for {task or 'workers'} has {size:,} bytes; the broker takes {LARGEST_MESSAGE:,}",
            next_step="store the data where workers can read them, and pass the place",
        )


def check_result(stored: str | bytes) -> None:
    """Raise unless what a task returned, as it would be stored, is small enough.

    Raises:
        ResultTooLargeError: it is not.
    """
    if len(stored) > LARGEST_MESSAGE:
        raise ResultTooLargeError(
            f"the result has {len(stored):,} bytes, and may have {LARGEST_MESSAGE:,}",
            next_step="store the data where callers can read them, and return the place",
        )


def shortened(text: str) -> str:
    """Return ``text``; of one that is too long begin and end, and how much is left out between them."""
    if len(text) <= LONGEST_TEXT:
        return text
    half = LONGEST_TEXT // 2
    return f"{text[:half]}\n[... {len(text) - 2 * half:,} characters left out ...]\n{text[-half:]}"


def short_arguments(arguments: Iterable[Any]) -> list[Any]:
    """Return the ``arguments`` of an exception, no text too long; as texts, if they are too many data."""
    short = [shortened(one) if isinstance(one, str) else one for one in arguments]
    if len(json.dumps(short)) <= _MOST_DATA:
        return short
    return [shortened(str(one)) for one in short]
