"""The log of a drill's publishes: one JSON line per event, written immediately.

    ["intent", 17, 1763800000.12, "cpu"]      about to publish task 17
    ["confirmed", 17, 1763800000.13]          the publish came back without an error
    ["refused", 17, 1763800015.2, "PublishTimeoutError", "the broker did not confirm ..."]
    ["revoked", 17, 1763800016.5]             task 17 was revoked and must not run

An intent without a later event has an unknown outcome: the producer was killed during the publish.
"""

import json
import os
import time
import uuid
from dataclasses import dataclass, replace
from typing import Any, Self
lazy from pathlib import Path

#: Numbers from here on are messages that a fault sent, not the load.
SPECIAL = 1_000_000_000


def id_prefix(drill: str) -> str:
    """Return the prefix shared by all task ids of the drill."""
    return str(uuid.uuid5(uuid.NAMESPACE_OID, drill))[:24]


def task_id(drill: str, number: int) -> str:
    """Return the Celery task id for the task with the sequence number ``number`` in the drill ``drill``."""
    return f"{id_prefix(drill)}{number:012d}"


class PublishLog:
    """Appends publish events to a file. Each line is one unbuffered write, so lines survive a SIGKILL."""

    def __init__(self, path: Path) -> None:
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self._file)

    def intent(self, number: int, queue: str) -> None:
        """Log that a task is about to be published."""
        self._write("intent", number, time.time(), queue)

    def confirmed(self, number: int) -> None:
        """Log that a publish succeeded."""
        self._write("confirmed", number, time.time())

    def refused(self, number: int, error: Exception) -> None:
        """Log that a publish raised ``error``."""
        self._write("refused", number, time.time(), type(error).__name__, str(error))

    def revoked(self, number: int) -> None:
        """Log that a confirmed task was revoked before it started."""
        self._write("revoked", number, time.time())

    def _write(self, *event: Any) -> None:
        os.write(self._file, json.dumps(event).encode() + b"\n")


@dataclass(frozen=True)
class Sent:
    """One publish attempt. ``answered`` is the Unix time of its confirm or error, or None if neither came."""

    number: int
    queue: str
    sent: float
    answered: float | None = None
    error: str = ""
    message: str = ""
    revoked: bool = False

    @property
    def confirmed(self) -> bool:
        """Whether the publish completed without an error."""
        return self.answered is not None and not self.error

    @property
    def special(self) -> bool:
        """Whether the task is an extra one sent to cause a fault, and not part of the regular load."""
        return self.number >= SPECIAL


def is_intent(line: bytes) -> bool:
    """Return whether the log ``line`` is an `intent` event, which is written just before each publish."""
    return line.startswith(b'["intent"')


def unanswered(path: Path) -> set[int]:
    """Return the numbers of the tasks whose publish has neither a confirm nor an error."""
    return {number for number, publish in read(path).items() if publish.answered is None}


def read(path: Path) -> dict[int, Sent]:
    """Return the tasks in the publish log at ``path``, by task number. An incomplete last line is ignored."""
    publishes: dict[int, Sent] = {}
    for line in path.read_text(encoding="utf-8").split("\n")[:-1] if path.exists() else ():
        kind, number, at, *more = json.loads(line)
        if kind == "intent":
            publishes[number] = Sent(number, more[0], at)
        elif kind == "revoked":
            publishes[number] = replace(publishes[number], revoked=True)
        else:
            before = publishes[number]
            error, message = more or ("", "")
            publishes[number] = Sent(number, before.queue, before.sent, at, error, message)
    return publishes
