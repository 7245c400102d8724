"""Trim the unwritten space that a power cut has left at the end of Valkey's or Redis's append-only file.

A file system can record a file's new size before its new data, so the file ends in zero bytes. The server
refuses such a file (valkey #1148). The incomplete command or transaction before the zeros is trimmed too; it
was never confirmed. A file with any other damage is left as it is, and the server refuses it.

start.sh runs this script in the server's directory, which gets a file `trimmed-*.aof` with the removed bytes.
`watchdog.py` imports it to read a replica's position.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import re
import sys
import time
from pathlib import Path

DIRECTORY = Path("appendonlydir")
_MANIFEST = DIRECTORY / "appendonly.aof.manifest"
#: Has the writes that follow a full synchronization, until its data is saved. A restart ignores this file.
_UNSAVED = DIRECTORY / "temp-appendonly.aof.incr"
#: Each server adds these commands to its own file, so their number differs between replicas.
_FRAMING = {b"SELECT", b"MULTI", b"EXEC"}
#: A manifest's line for a file of commands. The server appends to the last one.
_INCREMENTAL = re.compile(r"^file (\S+) .*\btype i\b", re.MULTILINE)
#: A command is a line `*COUNT`, followed by a line `$LENGTH` and a value for each word (RESP).
_COUNT = re.compile(rb"(?:#[\w:]*\r\n)*\*(\d+)\r\n")
_LENGTH = re.compile(rb"\$(\d+)\r\n")
_INCOMPLETE_LINE = re.compile(rb"(?:#[\w:]*\r\n)*(?:[*$#][\w:]*\r?)?")
_CHUNK = 1 << 20
#: Bytes that a server's first start may have written before its manifest. Valkey 9.1 writes 89.
_EMPTY_SNAPSHOT = 512


def _written_size(data: mmap.mmap) -> int:
    """Return the size of ``data`` without the zero bytes at its end."""
    for start in reversed(range(0, len(data), _CHUNK)):
        if chunk := data[start : start + _CHUNK].rstrip(b"\0"):
            return start + len(chunk)
    return 0


def _number(pattern: re.Pattern[bytes], data: mmap.mmap, start: int, end: int) -> tuple[int, int]:
    """Return the number on the line at ``start``, and the position after that line."""
    if line := pattern.match(data, start, end):
        return int(line[1]), line.end()
    if _INCOMPLETE_LINE.fullmatch(data, start, end):
        raise EOFError
    raise ValueError(start)


def _command(data: mmap.mmap, start: int, end: int) -> tuple[bytes, int]:
    """Return the name of the command at ``start``, and the position after the command.

    Raises:
        EOFError: The command continues beyond ``end``.
        ValueError: The data is no command. The argument is the position of the damage.
    """
    count, position = _number(_COUNT, data, start, end)
    name = b""
    for _ in range(count):
        length, value = _number(_LENGTH, data, position, end)
        position = value + length + 2
        if position > end:
            raise EOFError
        if data[position - 2 : position] != b"\r\n":
            raise ValueError(value)
        name = name or data[value : value + length].upper()
    return name, position


def _complete_size(data: mmap.mmap, end: int) -> int:
    """Return the position after the last complete command or transaction. Raise ValueError for damage."""
    complete = position = 0
    in_transaction = False
    while True:
        try:
            name, position = _command(data, position, end)
        except EOFError:
            return complete
        if name in {b"MULTI", b"EXEC"}:
            in_transaction = name == b"MULTI"
        if not in_transaction:
            complete = position


def trim(path: Path) -> str:
    """Trim the file ``path`` if it ends in unwritten space. Return a line for the log, or else ""."""
    with path.open("r+b") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
        size, written = len(data), _written_size(data)
        if written == size:
            return ""
        try:
            complete = _complete_size(data, written)
        except ValueError as error:
            return f"{path} is damaged at byte {error} of {size}, and is left as it is"
        copy = Path(f"trimmed-{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}-{complete}.aof").absolute()
        with copy.open("wb") as kept:
            kept.write(data[complete:])
            kept.flush()
            os.fsync(kept.fileno())
        file.truncate(complete)
        os.fsync(file.fileno())
    return f"{path} ended in unwritten space, as after a power cut: moved {size - complete} bytes to {copy}"


def first_suspect(data: mmap.mmap, start: int, end: int) -> int:
    """Return the position of the first command that damage between ``start`` and ``end`` may have changed.

    A malformed command shows where the damage is. Otherwise it can be in any value of that range.
    """
    first = position = 0
    with contextlib.suppress(EOFError):
        while position < end:
            first = position if position <= start else first
            try:
                position = _command(data, position, len(data))[1]
            except ValueError:
                return position
    return first


def incremental_files() -> list[Path]:
    """Return the files of commands, oldest first."""
    return [DIRECTORY / name for name in _INCREMENTAL.findall(_MANIFEST.read_text(errors="replace"))]


def is_saved() -> bool:
    """Return whether a restart finds every write that the server has confirmed to its master."""
    return not _UNSAVED.exists()


def writes_after(command: bytes) -> int | None:
    """Return the number of writes after the last ``command``, or None if a rewrite has removed it.

    Raises:
        OSError, EOFError, ValueError: A file is missing, incomplete or damaged.
    """
    writes = 0
    for path in reversed(incremental_files()):
        if not path.stat().st_size:
            continue
        with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
            start = data.rfind(command)
            position = 0 if start < 0 else start + len(command)
            while position < len(data):
                name, position = _command(data, position, len(data))
                if name not in _FRAMING:
                    writes += 1
        if start >= 0:
            return writes
    return None


def main() -> None:
    """Trim the file that the server appends to. Exit with 1 if the server would ignore its files."""
    if not _MANIFEST.exists():
        if sum(path.stat().st_size for path in DIRECTORY.glob("*")) > _EMPTY_SNAPSHOT:
            sys.exit(f"{_MANIFEST} is missing, so the server would start empty and overwrite its files")
        return
    for path in incremental_files()[-1:]:
        if path.exists() and path.stat().st_size and (message := trim(path)):
            sys.stdout.write(f"{message}\n")


if __name__ == "__main__":
    main()
