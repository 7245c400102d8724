"""The versions of everything that clusterkit stores (docs/reference/formats.md).

A reader passes the version that the data declares to `Format.check`. It converts older data in a module named
`migrations`, so that all other code knows one format. To raise a version, add that conversion, and a sample
with `tests/tools/samples.py`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Generic, TypeVar

from clusterkit.runtime import __version__, contract
from clusterkit.runtime.errors import BadInputError

_Version = TypeVar("_Version", int, str)


class NewerFormatError(BadInputError):
    """A newer clusterkit has written the data. It was left as it is."""


@dataclass(frozen=True)
class Format(Generic[_Version]):
    """One kind of stored data, and the ``version`` in which this release writes it."""

    name: str
    version: _Version

    def check(self, declared: object, where: object) -> None:
        """Check the version that the data in ``where`` has ``declared``. None means its first version.

        Raises:
            NewerFormatError: this release cannot read the data.
            ValueError: ``declared`` is not a version.
        """
        if declared is not None and _numbers(declared) > _numbers(self.version):
            raise NewerFormatError(
                f"{where} has format {declared},"
                f" but clusterkit {__version__} reads {self.name} formats only up to {self.version}",
                next_step="upgrade clusterkit (docs/howto/upgrade.md); the data was left as it is",
            )


def _numbers(version: object) -> list[int]:
    return [int(part) for part in str(version).split(".")]


#: The file's `user_version`. A new version also needs a new file name, or a rollback could not record.
HISTORY: Final = Format("history", 2)
#: The field `attempt` of a task's event. A reader of another version uses the event's ordinary fields.
EVENTS: Final = Format("events", 1)
#: What waits in the broker and the result store: messages, results, chords, pauses and schedule entries.
CONTRACT: Final = Format("contract", contract.VERSION)
#: When each problem began and ended, as one monitor saw it.
INCIDENTS: Final = Format("incidents", 1)
#: The record of a named job in the result store, and its list of unconfirmed items.
JOB: Final = Format("job", 1)
CLUSTER_FILE: Final = Format("cluster file", 1)
#: The files in `.cluster/NAME`. Their copy on the hosts names the release that wrote it (`Snapshot.kit`).
STATE: Final = Format("state", 1)
VAULT: Final = Format("vault", 1)
AUDIT_LOG: Final = Format("audit log", 1)
BACKUP: Final = Format("backup", 2)
DUMP: Final = Format("dump", 1)
