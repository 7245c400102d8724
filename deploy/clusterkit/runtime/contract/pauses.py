"""Defines how the result store records that a queue is paused, so that workers do not consume from it.

Workers poll the result store for pauses. A control command makes them check immediately, but does not itself
pause a queue.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any, Final

from clusterkit.runtime.contract.store_keys import PAUSES

if TYPE_CHECKING:
    from collections.abc import Iterable

    import redis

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


def of_host(host: str) -> str:
    """Return the name under which all queues are paused for ``host``, which has missed a deployment."""
    return f"@{host}"


def read(store: redis.Redis, queues: Iterable[str], host: str = "") -> dict[str, Pause]:
    """Return queue name -> pause for those ``queues`` that are paused, for everyone or for ``host``.

    Raises:
        redis.exceptions.RedisError: the store does not answer, or denies access.
    """
    names = list(queues)
    keys = [PREFIX + name for name in (*names, *([of_host(host)] if host else []))]
    records: Any = store.mget(keys) if keys else []
    if host:
        records = [record or records[-1] for record in records[:-1]]
    return {name: _parsed(name, record) for name, record in zip(names, records, strict=True) if record}


def _parsed(queue: str, record: bytes | str) -> Pause:
    try:
        fields = json.loads(record)
        return Pause(queue, *(str(fields[name]) for name in ("who", "since", "reason")))
    except (ValueError, TypeError, KeyError):  # an invalid record must not stop the other queues
        return Pause(queue, "an unknown user", "an unknown time", "its record is invalid")
