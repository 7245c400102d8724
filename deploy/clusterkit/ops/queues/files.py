"""Validate the dump files that `dump_file` writes."""

from dataclasses import dataclass
lazy from pathlib import Path

from clusterkit.runtime.errors import BadInputError
from clusterkit.runtime.monitor.queues.dump_file import (
    FORMAT,
    MESSAGES,
    USE_INTACT,
    Writer,
    lines,
    messages,
    writing,
)

__all__ = ["FORMAT", "Summary", "Writer", "check", "messages", "writing"]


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
    for number, line in lines(path):
        if number == 1:
            head = line
        elif MESSAGES in line:
            end = line[MESSAGES]
        elif end is not None:
            raise BadInputError(
                f"{path}, line {number}: the dump is corrupt: a message follows its closing line",
                next_step=USE_INTACT,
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
            f"{path} is corrupt: expected {end} messages, found {count}", next_step=USE_INTACT
        )
    return Summary(head["cluster"], head["queue"], count, complete=end is not None)
