"""The store's records of the chords that have neither sent their body nor failed."""

from __future__ import annotations

import json
from typing import Any, Final, NamedTuple

from clusterkit.runtime.contract.store_keys import CHORDS

#: The sorted set of the chords' group ids, by the time from which each chord is due.
INDEX: Final = f"{CHORDS}index"
#: A chord is overdue after this many seconds. The reconciler has then made at least three attempts.
OVERDUE: Final = 120


class Record(NamedTuple):
    """What any node needs to finish a chord. It is stored as a JSON object; new fields need a default."""

    body: str
    """The name and id of the body, for display."""
    queue: str
    is_ordered: bool
    request: dict[str, Any]
    message: dict[str, Any]
    """The arguments of the task `workflow.ERRBACKS`: a counted header task with its context, and the body."""
    parameters: str | None = None
    """The header task's `parameters.HEADER`."""

    @classmethod
    def parse(cls, stored: bytes | str) -> Record:
        """Return the record in ``stored``, without the fields that a later version has added."""
        return cls(**{name: value for name, value in json.loads(stored).items() if name in cls._fields})


def key(group_id: str) -> str:
    """Return the key of the `Record` of the chord whose header has ``group_id``."""
    return f"{CHORDS}record:{group_id}"
