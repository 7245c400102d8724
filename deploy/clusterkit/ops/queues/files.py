"""The dump file format: JSON lines, each with its own checksum.

The first line is a header, and the last is a trailer with the message count. A missing trailer means that the
writer was killed. Bodies and binary values are base64-encoded.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import json
import os
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import IO, TYPE_CHECKING, Any, Final, Self

from clusterkit.ops.common import durable
from clusterkit.ops.queues.transport import Message
from clusterkit.runtime.errors import BadInputError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

FORMAT: Final = "clusterkit messages 1"
_CHECKSUM, _MESSAGES = "sha256", "messages"
_USE_INTACT: Final = (
    "use an unmodified copy of the file that clusterkit queue dump or clusterkit failed drop wrote"
)


@contextlib.contextmanager
def writing(path: Path) -> Iterator[None]:
    """Re-raise an OSError in the block as `BadInputError`, so that it is not taken for a broker error."""
    try:
        yield
    except OSError as error:
        raise BadInputError(
            f"cannot write {path}: {error.strerror}",
            next_step=f"check the free disk space and the permissions of {path.parent}",
        ) from error


class Writer:
    """A writer for a new dump file with mode 0600. Messages are durable after `sync`.

    Raises:
        BadInputError: the file exists or cannot be created.
    """

    def __init__(self, path: Path, cluster: str, queue: str) -> None:
        self._path, self._count = path, 0
        try:
            durable.make_directory(path.parent, 0o700)
            handle = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        except FileExistsError:
            raise BadInputError(f"{path} already exists", next_step="choose another file name") from None
        except OSError as error:
            raise BadInputError(
                f"cannot create {path}: {error.strerror}",
                next_step="choose a path in a directory that you can write to",
            ) from error
        self._file: IO[str] = os.fdopen(handle, "w", encoding="utf-8")
        self._write(
            {"format": FORMAT, "cluster": cluster, "queue": queue, "made": datetime.now(UTC).isoformat()}
        )
        self.sync()
        with writing(path):
            durable.flush(path.parent)  # or a power cut could lose the whole file

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        try:
            if kind is None:
                self._write({_MESSAGES: self._count})
                self.sync()
        finally:
            # On a full disk, close() retries the write and would mask the first error.
            with contextlib.suppress(OSError):
                self._file.close()

    def add(self, message: Message) -> None:
        """Write a message."""
        self._write(
            {
                "body": base64.b64encode(message.body).decode(),
                "properties": _to_json(message.properties),
                "headers": _to_json(message.headers),
                "exchange": message.exchange,
                "routing_key": message.routing_key,
            }
        )
        self._count += 1

    def sync(self) -> None:
        """Flush all added messages to disk, or raise `BadInputError`."""
        with writing(self._path):
            self._file.flush()
            os.fsync(self._file.fileno())

    def _write(self, line: dict[str, Any]) -> None:
        with writing(self._path):
            self._file.write(json.dumps({**line, _CHECKSUM: _checksum(line)}) + "\n")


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
        BadInputError: the file is not a dump file, or is corrupt.
    """
    head, count, end = None, 0, None
    for number, line in _lines(path):
        if number == 1:
            head = line
        elif _MESSAGES in line:
            end = line[_MESSAGES]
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
        if number > 1 and _MESSAGES not in line:
            yield Message(
                base64.b64decode(line["body"]),
                _from_json(line["properties"]),
                _from_json(line["headers"]),
                line["exchange"],
                line["routing_key"],
            )


def _lines(path: Path) -> Iterator[tuple[int, dict[str, Any]]]:
    try:
        with path.open(encoding="utf-8", errors="replace") as file:
            for number, text in enumerate(file, 1):
                if not text.endswith("\n"):
                    return  # the writer was killed mid-line, so this message is still in its queue
                yield number, _parse(text, f"{path}, line {number}")
    except OSError as error:
        raise BadInputError(
            f"cannot read {path}: {error.strerror}", next_step="check the path and the file's permissions"
        ) from error


def _parse(text: str, where: str) -> dict[str, Any]:
    try:
        line = json.loads(text)
        checksum = line.pop(_CHECKSUM)
    except (ValueError, KeyError, AttributeError, TypeError):
        raise BadInputError(f"{where}: not a valid line of a message dump", next_step=_USE_INTACT) from None
    if checksum != _checksum(line):
        raise BadInputError(f"{where}: checksum mismatch; the file is corrupt", next_step=_USE_INTACT)
    return dict(line)


def _checksum(line: dict[str, Any]) -> str:
    return hashlib.sha256(json.dumps(line, sort_keys=True).encode()).hexdigest()


#: AMQP types that JSON lacks, as (Python types, key of the wrapper object, encoder, decoder).
_CODECS: Final[tuple[tuple[tuple[type, ...], str, Callable[[Any], Any], Callable[[Any], Any]], ...]] = (
    (
        (bytes, bytearray, memoryview),
        "$bytes",
        lambda value: base64.b64encode(value).decode(),
        base64.b64decode,
    ),
    ((datetime,), "$time", datetime.isoformat, datetime.fromisoformat),
    ((Decimal,), "$decimal", str, Decimal),
    (
        (dict,),
        "$table",
        lambda value: [[_to_json(key), _to_json(item)] for key, item in value.items()],
        lambda pairs: {_from_json(key): _from_json(item) for key, item in pairs},
    ),
)


def _to_json(value: Any) -> Any:
    if isinstance(value, (list, tuple)):
        return [_to_json(item) for item in value]
    if isinstance(value, dict) and all(isinstance(key, str) and not key.startswith("$") for key in value):
        return {key: _to_json(item) for key, item in value.items()}
    for types, key, write, _ in _CODECS:
        if isinstance(value, types):
            return {key: write(value)}
    return value


def _from_json(value: Any) -> Any:
    if isinstance(value, list):
        return [_from_json(item) for item in value]
    if not isinstance(value, dict):
        return value
    for _, key, _, read in _CODECS:
        if key in value:
            return read(value[key])
    return {key: _from_json(item) for key, item in value.items()}
