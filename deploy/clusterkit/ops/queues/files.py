"""Validate and read the dump files that `dump_file` writes."""

import base64
import contextlib
import json
from dataclasses import dataclass
from typing import Any, Final
lazy from collections.abc import Iterator
lazy from pathlib import Path

from clusterkit.runtime.contract import formats
from clusterkit.runtime.errors import BadInputError
from clusterkit.runtime.monitor.queues.dump_file import (
    CHECKSUM,
    FORMAT,
    KIND,
    MESSAGES,
    Writer,
    checksum_of,
    from_json,
    writing,
)
from clusterkit.runtime.monitor.queues.messages import Message

__all__ = ["FORMAT", "Summary", "Writer", "check", "messages", "writing"]

_USE_INTACT: Final = (
    "use an unmodified copy of the file that clusterkit queue dump or clusterkit failed drop wrote"
)


@dataclass(frozen=True)
class Summary:
    """The origin and message count of a dump file. ``complete`` is False if the dump was cut short."""

    cluster: str
    queue: str
    messages: int
    complete: bool


def check(path: Path) -> Summary:
    """Validate every line of a dump file and return its summary.

    Raises:
        BadInputError: the file is not a dump file, is corrupt, or has a newer format.
    """
    head, count, end = None, 0, None
    for number, line in _lines(path):
        if number == 1:
            head = line
        elif MESSAGES in line:
            end = line[MESSAGES]
        elif end is not None:
            raise BadInputError(
                f"{path}, line {number}: the dump is corrupt: a message follows its closing line",
                next_step=_USE_INTACT,
            )
        else:
            count += 1
    if head is None or head.get("format") != FORMAT:
        raise BadInputError(
            f"{path} is not a message dump",
            next_step="use a file from clusterkit queue dump or clusterkit failed drop",
        )
    if end not in (None, count):
        raise BadInputError(
            f"{path} is corrupt: expected {end} messages, found {count}", next_step=_USE_INTACT
        )
    return Summary(head["cluster"], head["queue"], count, complete=end is not None)


def messages(path: Path) -> Iterator[Message]:
    """Yield the messages in a dump file one at a time. Raise `BadInputError` at a corrupt line."""
    for number, line in _lines(path):
        if number > 1 and MESSAGES not in line:
            yield Message(
                base64.b64decode(line["body"]),
                from_json(line["properties"]),
                from_json(line["headers"]),
                line["exchange"],
                line["routing_key"],
            )


def _lines(path: Path) -> Iterator[tuple[int, dict[str, Any]]]:
    try:
        with path.open(encoding="utf-8", errors="replace") as file:
            for number, text in enumerate(file, 1):
                if not text.endswith("\n"):
                    return  # the writer was killed mid-line, so this message is still in its queue
                if number == 1:  # before the checksum, which a later format may compute differently
                    _check_version(text, path)
                yield number, _parse(text, f"{path}, line {number}")
    except OSError as error:
        raise BadInputError(
            f"cannot read {path}: {error.strerror}", next_step="check the path and the file's permissions"
        ) from error


def _check_version(header: str, path: Path) -> None:
    with contextlib.suppress(ValueError, LookupError, AttributeError, TypeError):  # `check` reports those
        kind, _, version = json.loads(header)["format"].rpartition(" ")
        if kind == KIND:
            formats.DUMP.check(version, path)


def _parse(text: str, where: str) -> dict[str, Any]:
    try:
        line = json.loads(text)
        checksum = line.pop(CHECKSUM)
    except ValueError, KeyError, AttributeError, TypeError:
        raise BadInputError(f"{where}: not a valid line of a message dump", next_step=_USE_INTACT) from None
    if checksum != checksum_of(line):
        raise BadInputError(f"{where}: checksum mismatch; the file is corrupt", next_step=_USE_INTACT)
    return dict(line)
