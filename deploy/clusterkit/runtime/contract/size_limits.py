"""Size limits for messages, results and stored exceptions."""

from __future__ import annotations

from typing import Any, Final

from clusterkit.runtime.contract.cluster_file import MAX_MESSAGE_SIZE
from clusterkit.runtime.errors import ResultTooLargeError

#: The consumers on a node's channel, unless it has more queues. This is the lowest limit among providers,
#: Amazon MQ's. No API reports a broker's limit.
CONSUMERS_PER_CHANNEL: Final = 10
#: Characters kept of a traceback or an exception's argument. Flower holds 10,000 tasks in memory.
LONGEST_TEXT: Final = 16_384
#: Characters of `argsrepr`, and of `kwargsrepr`, kept with a result. A typical failure then stays below 4 KB.
LONGEST_SUMMARY: Final = 256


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
