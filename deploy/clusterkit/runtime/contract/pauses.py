"""Defines how the result store records that a queue is paused, so that workers do not consume from it.

Workers poll the result store for pauses. A control command makes them check immediately, but does not itself
pause a queue.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from typing import Final

from clusterkit.runtime.contract.store_keys import PAUSES

#: Followed by the queue's name. The ACLs let workers and the exporter read below this prefix.
PREFIX: Final = PAUSES


@dataclass(frozen=True)
class Pause:
    """A paused queue: ``who`` paused it, when (``since``, in ISO 8601), and for what ``reason``."""

    queue: str
    who: str
    since: str
    reason: str

    def __str__(self) -> str:
        return f"queue {self.queue} was paused by {self.who} at {self.since}: {self.reason}"

    def to_json(self) -> dict[str, str]:
        """Return the fields as a JSON-serialisable dict."""
        return asdict(self)

    @classmethod
    def parse(cls, queue: str, stored: bytes | str) -> Pause:
        """Return the pause of ``queue`` in ``stored``. An invalid record is a pause too."""
        try:
            fields = json.loads(stored)
            return cls(queue, *(str(fields[name]) for name in ("who", "since", "reason")))
        except (ValueError, TypeError, KeyError):  # an invalid record must not stop the other queues
            return cls(queue, "an unknown user", "an unknown time", "its record is invalid")


def of_host(host: str) -> str:
    """Return the name under which all queues are paused for ``host``, which has missed a deployment."""
    return f"@{host}"
