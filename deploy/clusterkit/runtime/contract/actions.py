"""The result of an operator's action, which its message, the audit log and a task's page share.

An `Entry` is a line of the audit log (`ops.state.audit`). Its `outcome` says whether a command would have
succeeded, as for every other line, and its `result` has the `Outcome`. An `Act` reaches the history of every
monitor as an event, so it needs neither the result store nor a running monitor.
"""

from __future__ import annotations

import json
import os
import shlex
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from typing import Final, NamedTuple, Self

from clusterkit.runtime.contract import formats
from clusterkit.runtime.contract.store_keys import AUDIT_PREFIX
from clusterkit.runtime.errors import (
    ClusterkitError,
    ClusterUnreachableError,
    InterruptedByUserError,
    PublishTimeoutError,
    WaitTimeoutError,
)

#: The type of the event that has an `Act`, and in `uuids` the ids of its tasks.
EVENT: Final = "clusterkit-action"
#: After these errors, an action may have had some of its effect.
_BREAKS: Final = (ClusterUnreachableError, InterruptedByUserError, PublishTimeoutError, WaitTimeoutError)


class Outcome(StrEnum):
    """What an action has achieved."""

    DONE = "done"
    ALREADY = "already so"
    LATE = "too late"
    PARTLY = "partly done"
    REFUSED = "refused"
    INTERRUPTED = "interrupted"
    """It broke off, and may have had some of its effect."""

    @property
    def has_changed(self) -> bool:
        """Whether the action is known to have changed something."""
        return self in {Outcome.DONE, Outcome.PARTLY}

    @property
    def is_achieved(self) -> bool:
        """Whether things are now as the action wanted, at least in part."""
        return self.has_changed or self is Outcome.ALREADY

    @classmethod
    def of_parts(cls, parts: Iterable[Outcome]) -> Outcome:
        """Return the outcome of an action on several things, from the outcome of each."""
        others = set(parts) - {cls.ALREADY}
        if len(others) <= 1:
            return next(iter(others), cls.ALREADY)
        return cls.PARTLY if any(part.has_changed for part in others) else cls.REFUSED


#: An outcome -> the audit log's `outcome`, and the exit code of a command.
_EXITS: Final = {
    Outcome.DONE: ("ok", 0),
    Outcome.ALREADY: ("ok", 0),
    Outcome.LATE: ("failed", 1),
    Outcome.PARTLY: ("failed", 7),
    Outcome.REFUSED: ("failed", 1),
    Outcome.INTERRUPTED: ("interrupted", InterruptedByUserError.exit_code),
}


class Result(NamedTuple):
    """An outcome, and whole sentences that name the action's subject and say what happened."""

    outcome: Outcome
    message: str
    affected: tuple[str, ...] = ()
    """Words for the audit log's command that were unknown at the start."""

    @classmethod
    def of_error(cls, error: BaseException) -> Result:
        """Return the result of an action that has raised ``error``."""
        if not isinstance(error, ClusterkitError):
            return cls(Outcome.INTERRUPTED, f"Stopped by {type(error).__name__}.")
        text = f"{error}. Next: {error.next_step}" if error.next_step else str(error)
        outcome = Outcome.INTERRUPTED if isinstance(error, _BREAKS) else Outcome.REFUSED
        return cls(outcome, f"{text[:1].upper()}{text[1:]}.")


class Act(NamedTuple):
    """What an action has done to a task."""

    action: str
    """The id of its `Entry`."""
    verb: str
    """`revoke`, `terminate`, `retry`, `drop` or `restore`."""
    who: str
    at: float
    outcome: str = ""
    """An `Outcome`, or empty while the action waits for its effect."""


@dataclass(frozen=True)
class Entry:
    """An action that has started, at a Unix time."""

    id: str
    started: float
    who: str
    words: tuple[str, ...]
    """The equivalent arguments of `clusterkit`, or plain words if there is no command."""
    verb: str = ""
    subject: str = ""
    """The name of the queue or periodic task, or words for the tasks."""
    outcome: Outcome | None = None
    message: str = ""
    seconds: float | None = None
    status: str = "started"
    """The audit log's `outcome`. Not every line has an `Outcome` too."""

    @property
    def label(self) -> str:
        """The words under which the outcome is shown."""
        return self.outcome or self.status

    def act(self) -> Act:
        """Return the record of this action for its tasks."""
        return Act(self.id, self.verb, self.who, self.started)

    def to_line(self) -> str:
        """Return the line of an action on a page."""
        status, code = _EXITS[self.outcome] if self.outcome else ("started", None)
        fields = {
            "format": formats.AUDIT_LOG.version,
            "id": self.id,
            "since": datetime.fromtimestamp(self.started).astimezone().isoformat(timespec="seconds"),
            "who": self.who,
            "pid": os.getpid(),
            "command": AUDIT_PREFIX + shlex.join(self.words),
            "verb": self.verb,
            "subject": self.subject,
            "outcome": status,
            "code": code,
            "seconds": self.seconds,
            "error": self.message if code else "",
            "result": self.outcome or "",
            "message": self.message,
        }
        return json.dumps(fields)

    @classmethod
    def from_line(cls, line: str | bytes) -> Self | None:
        """Return the entry of a page or a command in ``line``, or None if it is damaged or too new."""
        try:
            fields = json.loads(line)
            formats.AUDIT_LOG.check(fields.get("format"), "an entry of the audit log")
            return cls(
                id=str(fields.get("id") or line),
                started=datetime.fromisoformat(fields["since"]).timestamp(),
                who=str(fields["who"]),
                words=_words(fields["command"].removeprefix(AUDIT_PREFIX)),
                verb=str(fields.get("verb", "")),
                subject=str(fields.get("subject", "")),
                outcome=Outcome(fields["result"]) if fields.get("result") else None,
                message=str(fields.get("message") or fields.get("error", "")),
                seconds=fields.get("seconds"),
                status=str(fields["outcome"]),
            )
        except (ValueError, TypeError, KeyError, AttributeError, formats.NewerFormatError):
            return None


def _words(command: str) -> tuple[str, ...]:
    try:
        return tuple(shlex.split(command))
    except ValueError:  # a command's line quotes only the arguments that have spaces
        return tuple(command.split())


def latest(lines: Iterable[str | bytes]) -> list[Entry]:
    """Return the actions in ``lines``, newest first. The end of an action replaces its start."""
    entries: dict[str, Entry] = {}
    for entry in filter(None, map(Entry.from_line, lines)):
        if entry.id not in entries or entry.status != "started":
            entries[entry.id] = entry
    return sorted(entries.values(), key=lambda entry: entry.started)[::-1]
