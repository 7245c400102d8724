"""Size limits for messages, results and stored exceptions."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from kombu.utils import json

from clusterkit.runtime.contract.cluster_file import MAX_MESSAGE_SIZE
from clusterkit.runtime.contract.failure_record import without_arguments
from clusterkit.runtime.errors import ResultTooLargeError

if TYPE_CHECKING:
    from collections.abc import Iterable

#: The consumers on a node's channel, unless it has more queues. This is the lowest limit among providers,
#: Amazon MQ's. No API reports a broker's limit.
CONSUMERS_PER_CHANNEL: Final = 10
#: Characters kept of a traceback or an exception's argument. Flower holds 10,000 tasks in memory.
LONGEST_TEXT: Final = 16_384
#: Replaces the middle of a longer text. The masker looks for parts of secrets beside it.
GAP: Final = "\n[... {:,} characters left out ...]\n"
#: Characters of `argsrepr`, and of `kwargsrepr`, kept with a result. A typical failure then stays below 4 KB.
LONGEST_SUMMARY: Final = 256
_MAX_ARGUMENTS_JSON: Final = 2**20


def largest(app: Any) -> int:
    """Return the bytes of the largest message that the broker of the Celery ``app`` accepts."""
    cluster = app.conf.get("clusterkit_cluster_file")
    return int(cluster.max_message_size) if cluster else MAX_MESSAGE_SIZE


def check_result(stored: str | bytes) -> None:
    """Raise `ResultTooLargeError` if a serialized result exceeds `MAX_MESSAGE_SIZE`."""
    if len(stored) > MAX_MESSAGE_SIZE:
        raise ResultTooLargeError(
            f"the result has {len(stored):,} bytes; the limit is {MAX_MESSAGE_SIZE:,}",
            next_step="put the data in shared storage, and return its location",
        )


def shortened(text: str) -> str:
    """Return an error's ``text`` or traceback, with the middle cut out if it exceeds `LONGEST_TEXT`.

    Also remove the task's arguments from the message of Celery's `MaxRetriesExceededError`.
    """
    text = without_arguments(text)
    if len(text) <= LONGEST_TEXT:
        return text
    half = LONGEST_TEXT // 2
    return f"{text[:half]}{GAP.format(len(text) - 2 * half)}{text[-half:]}"


def short_arguments(arguments: Iterable[Any]) -> list[Any]:
    """Return an exception's ``arguments`` with long strings truncated.

    If the arguments still exceed 1 MiB as JSON, convert every argument to a string and truncate it.
    """
    short = [shortened(argument) if isinstance(argument, str) else argument for argument in arguments]
    if len(json.dumps(short)) <= _MAX_ARGUMENTS_JSON:
        return short
    return [shortened(str(value)) for value in short]
