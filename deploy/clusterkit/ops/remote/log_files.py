"""Reads service logs for failure messages and for the command that shows them.

Ansible modules import this file as ``ansible.module_utils.clusterkit_logs``, so it must not import
clusterkit.
"""

from __future__ import annotations

import itertools
import os
import re
from collections import deque
from collections.abc import Iterable, Iterator
from datetime import datetime
from pathlib import Path
from typing import Any

# Lines kept from the start and the end of a long log. An Erlang node logs why it exited in its first lines,
# Python in its last traceback.
_HEAD_LINES = 14
_TAIL_LINES = 30

#: Celery logs each write to standard error as an entry, and Python writes a traceback's markers one by one.
_FRAGMENT = re.compile(r"WARNING/MainProcess\][ ^~]*$")
_TRACEBACK = "Traceback (most recent call last)"
# Lines of context kept before a traceback.
_HEADING = 2
# These lines, then an empty one, precede a chained traceback.
_CHAINED = ("During handling of the above exception", "The above exception was the direct cause")

# Upper estimate of the average line length.
_LINE_BYTES = 1000

# The start of a worker log entry: [2026-01-01 00:00:00,000: INFO/MainProcess] in the host's time zone, or
# {"time": "2026-01-01T00:00:00.000+00:00".
_ENTRY = re.compile(r"(?:\[|\{\"time\": \")(\d{4}-\d\d-\d\d[ T]\d\d:\d\d:\d\d[,.]\d{3}(?:[+]00:00)?)[:\"]")

# The start of a stack that `faulthandler` dumps. It names no process, so it belongs to no entry.
_DUMP = "Fatal Python error:"
# As in `clusterkit.runtime.monitor.task_ids`.
_SHORT_ID = re.compile(r"[0-9a-f-]{8,31}")

# Maximum lines per entry, enough for a traceback.
_ENTRY_LINES = 500

# Maximum bytes read from the end of a log, more than any service logs during start-up.
_MAX_BYTES = 256 * 1024


def size(path: Path | str) -> int:
    """Return the size of a log file in bytes, or 0 if the file does not exist."""
    try:
        return Path(path).stat().st_size
    except OSError:
        return 0


def lines_since(path: Path | str, start: int) -> list[str]:
    """Return the log's lines after byte offset `start`. If the log was rotated, return all its lines."""
    try:
        with Path(path).open("rb") as file:
            length = size(path)
            file.seek(max(start if start <= length else 0, length - _MAX_BYTES))
            return file.read().decode(errors="replace").splitlines()
    except OSError:
        return []


def last_lines(path: Path | str, count: int = _TAIL_LINES) -> list[str]:
    """Return the last `count` lines of a log, or an empty list if it is unreadable."""
    return lines_since(path, 0)[-count:]


def entries_of(task_id: str, lines: Iterable[str], count: int) -> dict[str, Any]:
    """Search a worker log for the entries that name a task, including their tracebacks.

    Return the last `count` `entries`, each with `time` and `lines`, the number of `omitted` ones before them,
    and the time at which the log `begins`, or None. Times are seconds since the epoch. A line in the app's
    own format has the time of the entry before it, or 0.
    """
    matches: deque[dict[str, Any]] = deque(maxlen=count)
    total, first, latest = 0, "", ""
    entry: dict[str, Any] = {}
    end = "" if _SHORT_ID.fullmatch(task_id) else r"(?!-?\w)"  # `order-1` is not `order-10`
    named = re.compile(rf"(?<![\w-]){re.escape(task_id)}{end}")
    for line in lines:
        names_task = task_id in line and named.search(line)
        is_match = bool(matches) and matches[-1] is entry
        if starts := _ENTRY.match(line):
            first, latest = first or starts[1], starts[1]
        if starts or (names_task and not entry):
            entry, is_match = {"time": latest, "lines": [], "cut": 0}, False
        elif line.startswith(_DUMP):
            entry = {}
        if not entry:  # output of another program, or the tail of an entry that was rotated away
            continue
        if len(entry["lines"]) < _ENTRY_LINES or names_task:
            entry["lines"].append(line.rstrip("\r\n"))
        else:
            entry["cut"] += 1
        if names_task and not is_match:
            matches.append(entry)
            total += 1
        if not latest:  # where an entry in the app's own format ends is unknown
            entry = {}
    entries = [
        {
            "time": _seconds(match["time"]) or 0,
            "lines": match["lines"] + ([f"... {match['cut']} more lines ..."] if match["cut"] else []),
        }
        for match in matches
    ]
    return {"entries": entries, "omitted": total - len(entries), "begins": _seconds(first)}


def _seconds(stamp: str) -> float | None:
    return datetime.fromisoformat(stamp).timestamp() if stamp else None


def with_lines(message: str, source: Path | str, lines: list[str]) -> str:
    """Return `message` followed by the log `lines` from `source`, omitting the middle of a long log."""
    if not lines:
        return f"{message}\nNo output in {source}"
    return "\n".join([message, f"From {source}:", *(f"  {line}" for line in _excerpt(lines))])


def _excerpt(lines: list[str]) -> list[str]:
    """Shorten a log to its last traceback and last lines. Without a traceback, keep the first lines too."""
    lines = [line for line in lines if not _FRAGMENT.search(line)]
    start, end = last_traceback(lines) or (0, _HEAD_LINES)
    rest = max(end, len(lines) - _TAIL_LINES)
    hidden = [f"... {rest - end} lines ..."] if rest > end else []
    return [*lines[start:end], *hidden, *lines[rest:]]


def last_traceback(lines: list[str]) -> tuple[int, int] | None:
    """Return the line range of the last traceback, including the tracebacks chained to it."""
    starts = [number for number, line in enumerate(lines) if _TRACEBACK in line]
    starts = [number for number in starts if "WARNING/MainProcess]" not in lines[number]] or starts
    if not starts:
        return None
    after = (number for number in range(starts[-1] + 1, len(lines)) if not lines[number].startswith(" "))
    end = next(after, len(lines)) + 1
    # The journal drops empty lines, so the chaining line may directly precede the traceback.
    while (
        any(line.startswith(_CHAINED) for line in lines[max(starts[-1] - 2, 0) : starts[-1]]) and starts[1:]
    ):
        starts.pop()
    return max(starts[-1] - _HEADING, 0), end


class FileLog:
    """Reads a log file incrementally, tolerating one rotation between reads. A cursor is "inode:offset"."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def read(self, cursor: str, count: int) -> tuple[list[str], str]:
        """Return up to `count` lines after `cursor`, and a new cursor. Without a cursor, read the last lines.

        Raises:
            ValueError: The cursor is malformed.
            OSError: The log cannot be read.
        """
        if not cursor:
            return self._last(count)
        inode, _, start = cursor.partition(":")
        rotated = self._path.with_name(f"{self._path.name}.1")
        if self._path.stat().st_ino == int(inode):
            return self._after(self._path, int(start), count)
        if rotated.exists() and rotated.stat().st_ino == int(inode):
            lines, cursor = self._after(rotated, int(start), count)
            if lines:
                return lines, cursor
        return self._after(self._path, 0, count)

    def lines(self) -> Iterator[str]:
        """Yield all lines, starting with the oldest rotated file."""
        rotated = self._path.parent.glob(f"{self._path.name}.*")
        for path in [*sorted(rotated, key=lambda each: -int(each.suffix[1:])), self._path]:
            with path.open(encoding="utf-8", errors="replace") as file:
                yield from file

    def _last(self, count: int) -> tuple[list[str], str]:
        start = max(0, size(self._path) - count * _LINE_BYTES)
        lines, cursor = self._after(self._path, start, None)
        # The first line may be partial.
        return lines[1 if start else 0 :][-count:] if count else [], cursor

    def _after(self, path: Path, start: int, count: int | None) -> tuple[list[str], str]:
        with path.open("rb") as file:
            inode = os.fstat(file.fileno()).st_ino
            file.seek(start)
            # Skip an incomplete last line, which is still being written.
            whole = [line for line in itertools.islice(file, count) if line.endswith(b"\n")]
        end = start + sum(map(len, whole))
        return [line.decode(errors="replace").rstrip("\r\n") for line in whole], f"{inode}:{end}"
