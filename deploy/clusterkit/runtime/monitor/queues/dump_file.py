"""The dump file format: JSON lines, each with its own checksum.

The first line is a header, and the last is a trailer with the message count. A missing trailer means that the
writer was killed. Bodies and binary values are base64-encoded.
"""

from __future__ import annotations

import base64
import contextlib
import errno
import hashlib
import json
import os
from collections.abc import Callable, Iterable, Iterator
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from typing import IO, Any, Final, Self

from clusterkit.runtime.contract import formats
from clusterkit.runtime.errors import BadInputError
from clusterkit.runtime.monitor.queues.messages import Message, Reader, batches

#: The header's `format` is this, a space and the version.
KIND: Final = "clusterkit messages"
FORMAT: Final = f"{KIND} {formats.DUMP.version}"
CHECKSUM, MESSAGES = "sha256", "messages"
#: The folder for dropped messages, in the state of the command or of Flower.
DROPPED: Final = "dropped"
USE_INTACT: Final = (
    "use an unmodified copy of the file that clusterkit queue dump or clusterkit failed drop wrote"
)
#: The number of messages to write to a file before acknowledging them.
_SYNC_EVERY: Final = 500


def new_drop(state: Path) -> Path:
    """Return a path for the messages of one drop, below the folder ``state``."""
    # Microseconds, because a script may drop twice within a second.
    return state / DROPPED / f"{datetime.now(UTC):%Y%m%d-%H%M%S-%f}.jsonl"


def drop(messages: Iterable[Message], reader: Reader, file: Writer) -> Iterator[Message]:
    """Move the ``messages`` of ``reader`` to ``file``. Yield each once it is on disk and acknowledged."""

    def written() -> Iterator[Message]:
        for message in messages:
            file.add(message)
            yield message

    for batch in batches(written(), lambda message: len(message.body), _SYNC_EVERY):
        file.sync()
        for message in batch:
            reader.remove(message)
            yield message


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
        self._path, self.count = path, 0
        try:
            created = [path, *(folder for folder in path.parents if not folder.is_dir())]
            path.parent.mkdir(0o700, parents=True, exist_ok=True)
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
            for entry in created:
                _flush(entry.parent)  # or a power cut could lose the whole file

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        try:
            if kind is None:
                self._write({MESSAGES: self.count})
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
        self.count += 1

    def sync(self) -> None:
        """Flush all added messages to disk, or raise `BadInputError`."""
        with writing(self._path):
            self._file.flush()
            os.fsync(self._file.fileno())

    def _write(self, line: dict[str, Any]) -> None:
        with writing(self._path):
            self._file.write(json.dumps({**line, CHECKSUM: checksum_of(line)}) + "\n")


def messages(path: Path) -> Iterator[Message]:
    """Yield the messages in a dump file one at a time. Raise `BadInputError` at a corrupt line."""
    for number, line in lines(path):
        if number > 1 and MESSAGES not in line:
            yield Message(
                base64.b64decode(line["body"]),
                from_json(line["properties"]),
                from_json(line["headers"]),
                line["exchange"],
                line["routing_key"],
            )


def lines(path: Path) -> Iterator[tuple[int, dict[str, Any]]]:
    """Yield the number and the verified contents of each whole line. Raise `BadInputError`."""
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
    except (ValueError, KeyError, AttributeError, TypeError):
        raise BadInputError(f"{where}: not a valid line of a message dump", next_step=USE_INTACT) from None
    if checksum != checksum_of(line):
        raise BadInputError(f"{where}: checksum mismatch; the file is corrupt", next_step=USE_INTACT)
    return dict(line)


def _flush(folder: Path) -> None:
    try:
        handle = os.open(folder, os.O_RDONLY)
        try:
            os.fsync(handle)
        finally:
            os.close(handle)
    except OSError as error:
        # A folder may be writable without being readable, and some shared folders cannot be flushed.
        if error.errno not in {errno.EACCES, errno.EINVAL}:
            raise


def checksum_of(line: dict[str, Any]) -> str:
    """Return the checksum of a ``line`` of the file."""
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
        lambda pairs: {from_json(key): from_json(item) for key, item in pairs},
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


def from_json(value: Any) -> Any:
    """Decode the headers or properties of a saved message."""
    if isinstance(value, list):
        return [from_json(item) for item in value]
    if not isinstance(value, dict):
        return value
    for _, key, _, read in _CODECS:
        if key in value:
            return read(value[key])
    return {key: from_json(item) for key, item in value.items()}
