"""Keep checksums of the append-only file, which has none, so that a start cannot load a corrupted value.

The watchdog reads what the server has appended, while that is still in the page cache. Before a start, the
files are compared with the checksums.

A mismatch is turned into damage that the server detects, by overwriting the first byte of a command. The
server then refuses the file, Sentinel promotes any replica, and `clusterkit repair` treats it as any damage.
"""

import contextlib
import json
import mmap
import os
import zlib
from pathlib import Path

import trim_aof

#: In the server's folder, so that it moves with the files. It is compressed for zlib's own checksum.
_FILE = trim_aof.DIRECTORY / "checksums"
#: Bytes that one checksum covers.
_BLOCK = 1 << 18


class Checksums:
    """The checksums of the incremental files of a running server."""

    def __init__(self) -> None:
        #: File name -> the number of bytes that were read, and the CRC-32 of each block of those.
        self._files: dict[str, tuple[int, list[int]]] = {}

    def update(self) -> None:
        """Add the bytes that the server has appended, and save the checksums."""
        files = {path.name: self._extended(path) for path in trim_aof.incremental_files()}
        if files != self._files:
            draft = _FILE.with_suffix(".new")
            draft.write_bytes(zlib.compress(json.dumps(files).encode(), 1))
            draft.replace(_FILE)
            self._files = files

    def _extended(self, path: Path) -> tuple[int, list[int]]:
        size, known = self._files.get(path.name, (0, []))
        end = path.stat().st_size
        size, sums = (size, known.copy()) if size <= end else (0, [])  # the server undoes a partial write
        with path.open("rb") as file:
            file.seek(size)
            while data := file.read(min(_BLOCK - size % _BLOCK, end - size)):
                sums.append(zlib.crc32(data, sums.pop() if size % _BLOCK else 0))
                size += len(data)
        return size, sums


def verify() -> list[str]:
    """Make the stopped server refuse each file that differs from its checksums. Return lines for the log."""
    try:
        files = json.loads(zlib.decompress(_FILE.read_bytes()))
    except (FileNotFoundError, zlib.error):  # it is never flushed, so a power cut can leave it empty
        return []
    lines = []
    for name, (size, sums) in files.items():
        with contextlib.suppress(FileNotFoundError), (trim_aof.DIRECTORY / name).open("r+b") as file:
            for start, expected in zip(range(0, size, _BLOCK), sums, strict=True):
                data = file.read(length := min(_BLOCK, size - start))
                if len(data) == length and zlib.crc32(data) != expected:  # a trimmed end is no damage
                    with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as whole:
                        position = trim_aof.first_suspect(whole, start, start + length)
                    os.pwrite(file.fileno(), b"?", position)
                    os.fsync(file.fileno())
                    lines.append(f"{name} fails its checksum after byte {position}, which is now a `?`")
                    break
    _FILE.unlink()  # the server may truncate a file while it loads
    return lines
