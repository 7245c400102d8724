"""A path for text that is only in memory. Python's `ssl` loads a client certificate only from a path."""

from __future__ import annotations

import functools
import os
import tempfile
from dataclasses import dataclass, field
from typing import IO, Final

#: For a Python that was built without `memfd_create`. A container may have no other writable folder.
_SHARED: Final = "/dev/shm"  # noqa: S108 - the file has no name


@dataclass(frozen=True)
class MemoryFile:
    """A path-like object that opens as ``content``, also after a fork or in a copy of the object.

    Give each reader its own ``name``: outside Linux, readers of one file share its position.
    """

    name: str
    content: str = field(repr=False)

    def __json__(self) -> str:
        """Stand in for the content in kombu's JSON: `inspect stats` includes the broker's TLS options."""
        return f"<{self.name}>"

    def __fspath__(self) -> str:
        descriptor = _opened(self, os.getpid()).fileno()
        os.lseek(descriptor, 0, os.SEEK_SET)
        return f"/dev/fd/{descriptor}"


@functools.cache
def _opened(file: MemoryFile, _pid: int) -> IO[bytes]:
    """Return an open file without a name. Cached by process, because a pool process closes its files."""
    # Not closed with the object: in a pool process, the parent's descriptor may belong to another file.
    opened = (
        os.fdopen(os.memfd_create(file.name), "w+b", closefd=False)
        if hasattr(os, "memfd_create")
        else tempfile.TemporaryFile(dir=_SHARED if os.access(_SHARED, os.W_OK) else None)  # noqa: SIM115 - stays open
    )
    opened.write(file.content.encode())
    opened.flush()
    return opened
