"""Store the archives of releases on the hosts, so that any operator can roll back or add a host.

Each file of an archive is split into chunks that are named after their SHA-256 digest. Releases share most of
their wheels, so a new release uploads little more than the app. An *index* is a chunk that maps the archive's
file names to their chunks.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import json
import tarfile
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, Final

from pydantic import TypeAdapter

from clusterkit.ops.common import durable
from clusterkit.ops.state.sharing.host_link import Link, LinkError
from clusterkit.ops.state.sharing.snapshot import Digest

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

#: The number of deployed releases that stay available for a rollback.
KEEP_DEPLOYED: Final = 10
#: Lock renewals share the SSH session with uploads. At 1 Mbit/s, one chunk must not make a renewal time out.
_CHUNK_BYTES: Final = 512 << 10


class Store:
    """Uploads and downloads release archives, in chunks, over the SSH sessions ``links``."""

    def __init__(self, links: Iterable[Link]) -> None:
        self._links = list(links)
        self._indexes: dict[str, bytes] = {}
        #: Digest -> the archive, offset and length of a chunk on this machine.
        self._places: dict[str, tuple[Path, int, int]] = {}

    def add(self, archive: Path) -> str:
        """Split the local tar ``archive`` into chunks, and return a digest that identifies the archive.

        Nothing is uploaded until the caller passes that digest to `replicate`.
        """
        members: dict[str, list[str]] = {}
        with tarfile.open(archive) as tar, archive.open("rb") as file:
            for member in tar.getmembers():
                data = tar.getmember(member.linkname) if member.islnk() else member
                members[member.name] = []
                file.seek(data.offset_data)
                for start in range(0, data.size, _CHUNK_BYTES):
                    length = min(_CHUNK_BYTES, data.size - start)
                    digest = _digest(file.read(length))
                    self._places[digest] = (archive, data.offset_data + start, length)
                    members[member.name].append(digest)
        index = json.dumps(members).encode()
        self._indexes[_digest(index)] = index
        return _digest(index)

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

    def download(self, index: str, archive: Path) -> None:
        """Download a release archive from the hosts, and write it atomically to the path ``archive``.

        ``index`` is the digest that identifies the archive, as returned by `add`.

        Raises:
            LinkError: part of the archive is missing or corrupt on every reachable host.
        """
        durable.make_directory(archive.parent)
        members = TypeAdapter(dict[str, list[Digest]]).validate_json(self._get(index))
        with tempfile.TemporaryDirectory(dir=archive.parent) as folder:
            with tarfile.open(Path(folder, "archive"), "w") as tar:
                for name, chunks in members.items():
                    with Path(folder, "member").open("w+b") as file:
                        file.writelines(map(self._get, chunks))
                        member = tarfile.TarInfo(name)
                        member.size = file.tell()
                        file.seek(0)
                        tar.addfile(member, file)
            durable.move(Path(folder, "archive"), archive)

    def _complete(self, link: Link, indexes: list[str]) -> None:
        for _ in ("the indexes", "their chunks"):
            missing = TypeAdapter(list[Digest]).validate_python(link.request("missing", indexes).result())
            for digest in missing:
                link.request("put", base64.b64encode(self._get(digest)).decode()).result()

    def _get(self, digest: str) -> bytes:
        if digest in self._indexes:
            return self._indexes[digest]
        if digest in self._places:
            archive, offset, length = self._places[digest]
            with archive.open("rb") as file:
                file.seek(offset)
                return file.read(length)
        for link in self._links:
            with contextlib.suppress(LinkError, ValueError, TypeError):
                chunk = base64.b64decode(link.request("get", digest).result())
                if _digest(chunk) == digest:
                    return chunk
        raise LinkError("no reachable host has an intact copy of the release archive")


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()
