"""Store the archives of releases on the hosts, so that any operator can roll back or add a host.

Each file of an archive is split into chunks that are named after their SHA-256 digest. Releases share most of
their wheels, so a new release uploads little more than the app. An *index* is a chunk that maps the archive's
file names to their chunks. It also has a signature, with which a build can tell that no host has changed it.
"""

import base64
import contextlib
import hashlib
import io
import json
import tarfile
import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final
lazy from collections.abc import Callable, Collection, Iterable

from pydantic import TypeAdapter

from clusterkit.ops.common import durable
from clusterkit.ops.state.sharing import layer
from clusterkit.ops.state.sharing.host_link import Link, LinkError
from clusterkit.ops.state.sharing.snapshot import Digest

#: The number of deployed releases that stay available for a rollback.
KEEP_DEPLOYED: Final = 10
#: The member with two digests, of the app and of its dependencies, from which the release's id is derived.
IDENTITY: Final = "identity.txt"
#: The member that names the app's own wheel.
APP: Final = "app.txt"
#: The member of an index that is no member of the archive.
_SIGNATURE: Final = "signature"


class Store:
    """Uploads and downloads release archives, in chunks, over the SSH sessions ``links``."""

    def __init__(self, links: Iterable[Link]) -> None:
        self._links = list(links)
        #: Digest -> a chunk that is in no file.
        self._small: dict[str, bytes] = {}
        #: Digest -> the file, offset and length of a chunk on this machine.
        self._places: dict[str, tuple[Path, int, int]] = {}

    def add(self, archive: Path, sign: Callable[[str], str]) -> str:
        """Split the local tar ``archive`` into chunks, and return a digest that identifies the archive.

        Nothing is uploaded until the caller passes that digest to `replicate`. ``sign`` returns the signature
        of a text.
        """
        members: dict[str, list[str]] = {}
        with tarfile.open(archive) as tar:
            for member in tar:
                if member.issym():
                    path = archive.parent / member.linkname
                    offset, size, chunks = 0, path.stat().st_size, layer.stored_chunks(path)
                else:
                    data = tar.getmember(member.linkname) if member.islnk() else member
                    path, offset, size = archive, data.offset_data, data.size
                    chunks = layer.chunks_of(tar.extractfile(data) or io.BytesIO())
                for digest, start in zip(chunks, range(0, size, layer.CHUNK_BYTES), strict=False):
                    self._places[digest] = (path, offset + start, min(layer.CHUNK_BYTES, size - start))
                members[member.name] = chunks
        signature = self._keep(sign(_signed(archive.name, members)).encode())
        return self._keep(json.dumps({**members, _SIGNATURE: [signature]}).encode())

    def _keep(self, chunk: bytes) -> str:
        self._small[_digest(chunk)] = chunk
        return _digest(chunk)

    def replicate(self, indexes: Collection[str]) -> dict[str, str]:
        """Copy release archives to every host, uploading only the parts that the host does not have yet.

        ``indexes`` has one digest per archive, as returned by `add`. Return the error message of each host
        whose upload failed, by host name.
        """
        pool = ThreadPoolExecutor()
        try:
            copies = {link.host: pool.submit(self._complete, link, list(indexes)) for link in self._links}
            return {host: str(copy.exception()) for host, copy in copies.items() if copy.exception()}
        finally:
            pool.shutdown(wait=False)  # after Ctrl-C, the copies fail as soon as the lock is released

    def _complete(self, link: Link, indexes: list[str]) -> None:
        for _ in ("the indexes", "their chunks"):
            missing = TypeAdapter(list[Digest]).validate_python(link.request("missing", indexes).result())
            for digest in missing:
                link.request("put", base64.b64encode(self.get(digest)).decode()).result()

    def get(self, digest: str) -> bytes:
        """Return the chunk that has ``digest``. Raise `LinkError` if no reachable host has it intact."""
        if digest in self._small:
            return self._small[digest]
        if digest in self._places:
            path, offset, length = self._places[digest]
            with path.open("rb") as file:
                file.seek(offset)
                return file.read(length)
        for link in self._links:
            with contextlib.suppress(LinkError, ValueError, TypeError):
                chunk = base64.b64decode(link.request("get", digest).result())
                if _digest(chunk) == digest:
                    return chunk
        raise LinkError("no reachable host has an intact copy of the release archive")


class Stored:
    """The archive ``name`` on the hosts. ``index`` is its digest, and ``sign`` as for `Store.add`.

    All methods raise `LinkError` if a part is missing or corrupt on every reachable host, and `ValueError` if
    the index is invalid.
    """

    def __init__(self, store: Store, name: str, index: str, sign: Callable[[str], str]) -> None:
        self._store, self._name, self._sign = store, name, sign
        self._members = TypeAdapter(dict[str, list[Digest]]).validate_json(store.get(index))
        self._signature = self._members.pop(_SIGNATURE, [])

    def read(self, name: str) -> bytes:
        """Return the content of the member ``name``, which is empty if there is none."""
        return b"".join(map(self._store.get, self._members.get(name, ())))

    def is_trusted(self) -> bool:
        """Return whether someone who has the cluster's vault has stored the archive."""
        expected = self._sign(_signed(self._name, self._members))
        return bool(expected) and self._signature == [_digest(expected.encode())]

    def download(self, archive: Path) -> None:
        """Write the archive to the path ``archive``. Only wheels that this machine lacks are downloaded."""
        durable.make_directory(archive.parent)
        app = self.read(APP).decode().split()
        with tempfile.TemporaryDirectory(dir=archive.parent) as temporary:
            folder = Path(temporary)
            with tarfile.open(folder / "archive", "w") as tar:
                for name, chunks in self._members.items():
                    if name.endswith(".txt") or name in app:
                        layer.add(tar, name, self.read(name))
                        continue
                    if not layer.has(archive.parent / layer.name_for(chunks)):
                        layer.store(folder, chunks, partial(self._write, chunks))
                    layer.link(tar, name, layer.name_for(chunks))
            layer.move(folder / "archive", archive)

    def _write(self, chunks: list[str], path: Path) -> None:
        with path.open("wb") as file:
            file.writelines(map(self._store.get, chunks))


@dataclass(frozen=True)
class Local:
    """An archive on this machine, with the methods of `Stored`."""

    path: Path

    def read(self, name: str) -> bytes:
        """Return the content of the member ``name``, which is empty if there is none."""
        return layer.read(self.path, name)

    def is_trusted(self) -> bool:
        """Return True: no host can write to this machine."""
        return True


def _signed(name: str, members: dict[str, list[str]]) -> str:
    return json.dumps(["release archive", name, members])


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()
