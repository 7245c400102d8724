"""The client side of the word count: split files into pieces of bounded size."""

from __future__ import annotations

import codecs
import contextlib
import itertools
import string
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

from clusterkit.runtime.errors import BadInputError
from tasks.text import CHUNK_BYTES

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

# Word counts are at most 2.5 times the size of their text, and a chord sends them all to its callback in one
# compressed message. 1 MiB of text per chord keeps that message under 1 MB.
PIECES_PER_CHORD = 8
# 256 chords. For more text, use several runs or let the workers read the files.
MAX_BYTES = 256 * 1024 * 1024
LETTERS = string.ascii_letters.encode()


def find_files(paths: Iterable[Path]) -> list[Path]:
    """Return the files in `paths`, searching folders recursively. Only symlinks to files are followed.

    Raise `BadInputError` if a path is missing or unreadable, a file is UTF-16, or the files exceed 256 MiB.
    """
    files: list[Path] = []
    with _readable():
        for path in paths:
            path.stat()
            below = sorted(child for child in path.rglob("*") if child.is_file())
            files += below if path.is_dir() else [path]
        size = sum(file.stat().st_size for file in files)
        for file in filter(Path.is_file, files):  # reading a pipe would consume it
            _refuse_utf16(file)
    if size > MAX_BYTES:
        message = f"{size} bytes in {len(files)} files: at most {MAX_BYTES} at once; pass fewer files"
        raise BadInputError(message)
    return files


def bundles(files: Iterable[Path]) -> Iterator[list[str]]:
    """Split the text of `files` into pieces, and yield lists of up to 8 pieces: one list per Celery chord."""
    pieces = chunks(_opened(files))
    while bundle := list(itertools.islice(pieces, PIECES_PER_CHORD)):
        yield bundle


def chunks(files: Iterable[BinaryIO], size: int = CHUNK_BYTES) -> Iterator[str]:
    """Split the text of `files` into pieces of at most `size` bytes, without splitting a word.

    Several small files can share a piece, separated by newlines. Invalid UTF-8 becomes U+FFFD, which
    separates words. Raise `BadInputError` if a word is longer than `size`.
    """
    rest = b""
    for file in files:
        while block := _read(file, size - len(rest)):
            rest += block
            if len(rest) == size:
                cut = _last_boundary(rest)
                yield rest[:cut].decode("utf-8", "replace")
                rest = rest[cut:]
        # The separator always fits, because `rest` is shorter than `size` here.
        rest += b"\n" if rest else b""
        if len(rest) == size:
            yield rest.decode("utf-8", "replace")
            rest = b""
    if rest:
        yield rest.decode("utf-8", "replace")


def _refuse_utf16(path: Path) -> None:
    with path.open("rb") as file:
        if file.read(2) in {codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE}:  # each letter would count as a word
            raise BadInputError(f"{path} is UTF-16 text", next_step="save the file as UTF-8")


def _opened(files: Iterable[Path]) -> Iterator[BinaryIO]:
    for path in files:
        with _readable():
            file = path.open("rb")
        with file:
            yield file


def _read(file: BinaryIO, size: int) -> bytes:
    with _readable():
        return file.read(size)


def _last_boundary(piece: bytes) -> int:
    if cut := len(piece.rstrip(LETTERS)):
        return cut
    raise BadInputError(f"a word is longer than {len(piece)} bytes: it starts with {piece[:20].decode()}")


@contextlib.contextmanager
def _readable() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise BadInputError(str(error)) from error
