"""The dependencies of all releases on the control machine, each file stored once under its content's digest.

A release's archive is a small tar file with the app. Its other files are symbolic links into the folder
`dependencies` beside it. One archive of all dependencies would be simpler, but a single new package would
then write every wheel again.
"""

import contextlib
import hashlib
import io
import json
import tarfile
from functools import partial
from typing import IO, Final
lazy from collections.abc import Callable, Iterable, Iterator
lazy from pathlib import Path

from clusterkit.ops.common import durable

FOLDER: Final = "dependencies"
#: Lock renewals share the SSH session with uploads. At 1 Mbit/s, one chunk must not make a renewal time out.
CHUNK_BYTES: Final = 512 << 10
#: What a missing or damaged archive raises.
UNREADABLE: Final = (FileNotFoundError, tarfile.TarError)
#: Beside each file, the digests of its chunks, so that a release need not read the file to share it.
_CHUNKS: Final = ".json"


def chunks_of(file: IO[bytes]) -> list[str]:
    """Return the SHA-256 digest of each chunk of ``file``."""
    return [hashlib.sha256(chunk).hexdigest() for chunk in iter(partial(file.read, CHUNK_BYTES), b"")]


def stored_chunks(path: Path) -> list[str]:
    """Return `chunks_of` the stored file ``path``, without reading it."""
    chunks: list[str] = json.loads(path.with_suffix(_CHUNKS).read_bytes())
    return chunks


def name_for(chunks: list[str]) -> str:
    """Return the path, relative to the archives' folder, of the file that consists of ``chunks``."""
    return f"{FOLDER}/{hashlib.sha256(json.dumps(chunks).encode()).hexdigest()[:32]}"


def has(path: Path) -> bool:
    """Return whether the file ``path`` is stored."""
    return path.exists() and path.with_suffix(_CHUNKS).exists()


def store(folder: Path, chunks: list[str], create: Callable[[Path], object]) -> str:
    """Call ``create`` to store a file beside the archives in ``folder``, if missing. Return its name."""
    path = folder / name_for(chunks)
    if not has(path):
        path.parent.mkdir(exist_ok=True)
        create(path)
        path.with_suffix(_CHUNKS).write_text(json.dumps(chunks))
    return name_for(chunks)


def link(tar: tarfile.TarFile, name: str, stored: str) -> None:
    """Add the member ``name`` to ``tar``, as a link to the file that `store` has named ``stored``."""
    member = tarfile.TarInfo(name)
    member.type, member.linkname = tarfile.SYMTYPE, stored
    tar.addfile(member)


def add(tar: tarfile.TarFile, name: str, content: bytes) -> None:
    """Add the member ``name`` to ``tar`` itself."""
    member = tarfile.TarInfo(name)
    member.size = len(content)
    tar.addfile(member, io.BytesIO(content))


def linked(archive: Path) -> dict[str, Path]:
    """Return member name -> stored file for the links of ``archive``."""
    with tarfile.open(archive) as tar:
        return {member.name: archive.parent / member.linkname for member in tar if member.issym()}


def members(archive: Path, prefix: str = "") -> Iterator[tuple[str, IO[bytes]]]:
    """Yield the name and the file of each member whose name has ``prefix``. A file is open for one turn."""
    with tarfile.open(archive) as tar:
        for member in (member for member in tar if member.name.startswith(prefix)):
            path = archive.parent / member.linkname
            if file := path.open("rb") if member.issym() else tar.extractfile(member):
                with file:
                    yield member.name, file


def read(archive: Path, name: str) -> bytes:
    """Return the content of the member ``name`` of ``archive``, which is empty if there is none."""
    return b"".join(file.read() for member, file in members(archive, name) if member == name)


def is_complete(archive: Path) -> bool:
    """Return whether ``archive`` can be read, and all its files exist."""
    try:
        return all(map(has, linked(archive).values()))
    except UNREADABLE:
        return False


def move(archive: Path, target: Path) -> None:
    """Move ``archive`` and the files beside it to ``target``, atomically as far as `is_complete` can tell."""
    files = [path for path in dict.fromkeys(linked(archive).values()) if path.exists()]
    folder = target.parent / FOLDER
    durable.make_directory(folder)
    durable.move(archive, target)  # first, or a concurrent `prune` would delete the files
    new = [
        part for path in files if not has(folder / path.name) for part in (path, path.with_suffix(_CHUNKS))
    ]
    durable.flush(*new)
    for path in new:
        path.replace(folder / path.name)
    durable.flush(folder)


def prune(folder: Path, archives: Callable[[], Iterable[Path]]) -> None:
    """Delete the files beside the archives in ``folder`` that none of ``archives()`` links to."""
    stored = list(folder.glob(f"{FOLDER}/*"))
    needed: set[Path] = set()
    for archive in archives():
        with contextlib.suppress(*UNREADABLE):  # it is built or downloaded again
            needed.update(linked(archive).values())
    for path in stored:
        if path.with_suffix("") not in needed:
            path.unlink(missing_ok=True)
