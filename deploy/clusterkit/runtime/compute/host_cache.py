"""Gives the calls on one host a single copy of a large argument, which the caller or the first call writes.

The copy is a file in shared memory. Each call maps it copy-on-write, so a call that writes gets its own copy
of those pages, as it would with `ProcessPoolExecutor`. joblib's read-only maps would fail such a call.

A file is complete when it has its full size. Its writer has an exclusive `flock`, and each map a shared one,
so the kernel releases whatever a killed process held. Every node deletes the files that are no longer used.
"""

from __future__ import annotations

import contextlib
import fcntl
import functools
import mmap
import os
import shutil
import stat
import tempfile
import threading
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

#: Seconds for which an unused file stays, and between two sweeps.
IDLE, SWEEP_INTERVAL = 60.0, 15.0
#: Unlike /tmp, the nodes of a host share it.
_SHARED_MEMORY: Final = "/dev/shm"  # noqa: S108 - `_is_private` checks the folder
#: With fewer bytes, as in a container, the temporary folder has more room.
_SMALLEST_SHARED_MEMORY: Final = 2**29
#: The share of the file system that unused files may take.
_IDLE_SHARE: Final = 0.25
#: An empty file that the nodes touch when they sweep.
_ATTENDED: Final = "attended"


@functools.cache
def _directory() -> Path:
    is_usable = os.access(_SHARED_MEMORY, os.W_OK)
    is_large = is_usable and shutil.disk_usage(_SHARED_MEMORY).total >= _SMALLEST_SHARED_MEMORY
    return Path(_SHARED_MEMORY if is_large else tempfile.gettempdir(), f"clusterkit-values-{os.geteuid()}")


def _is_private(directory: Path) -> bool:
    status = directory.lstat()
    return status.st_uid == os.geteuid() and status.st_mode == stat.S_IFDIR | 0o700


def _own_directory() -> Path:
    directory = _directory()
    directory.mkdir(0o700, exist_ok=True)
    if not _is_private(directory):
        raise PermissionError(
            f"{directory} must be a folder that only the worker's user can enter; remove it"
        )
    return directory


def offer(name: str, data: bytes | mmap.mmap) -> None:
    """Write the file ``name`` in the background, if this user has a node here, which then fetches nothing."""

    def write() -> None:
        with contextlib.suppress(OSError):  # the node will report it
            mapped(name, len(data), [data])

    with contextlib.suppress(OSError, RuntimeError):  # there is no node, or no thread can start
        if (_directory() / _ATTENDED).stat().st_mtime > time.time() - 2 * SWEEP_INTERVAL:
            threading.Thread(target=write, name="host cache").start()


def mapped(name: str, size: int, pieces: Iterable[bytes | mmap.mmap]) -> memoryview:
    """Return a copy-on-write map of the file ``name``. Write it from ``pieces``, unless a process has."""
    with (_own_directory() / name).open("a+b") as file:
        os.utime(file.fileno())
        while os.fstat(file.fileno()).st_size != size:
            if not _try_lock(file):
                time.sleep(0.005)  # a blocking lock would stop all greenlets, and so the writer
            elif os.fstat(file.fileno()).st_size != size:
                _fill(file, size, pieces)
        fcntl.flock(file, fcntl.LOCK_SH)  # the map keeps it
        return memoryview(mmap.mmap(file.fileno(), size, access=mmap.ACCESS_COPY))


def _try_lock(file: Any) -> bool:
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _fill(file: Any, size: int, pieces: Iterable[bytes | mmap.mmap]) -> None:
    file.truncate(0)
    sweep(needed=size)
    try:
        file.writelines(pieces)
        file.flush()
    except OSError as error:
        error.add_note(f"The worker was writing an argument of {size:,} bytes to {_directory()}")
        raise


def attend() -> None:
    """Sweep, and show this host's callers that a node will delete what they `offer`."""
    sweep()
    with contextlib.suppress(OSError):
        (_own_directory() / _ATTENDED).touch()


def sweep(idle: float = IDLE, needed: int = 0) -> None:
    """Delete the files that nothing has mapped for ``idle`` seconds, and others to free ``needed`` bytes."""
    with contextlib.suppress(OSError):  # the folder may be missing
        if not _is_private(directory := _directory()):
            return
        files, usage = [], shutil.disk_usage(directory)
        for path in directory.iterdir():
            with contextlib.suppress(FileNotFoundError):  # another node has deleted it
                files.append((path.stat(), path))
        held = sum(status.st_size for status, _ in files)
        excess = max(held - usage.total * _IDLE_SHARE, needed - usage.free)
        for status, path in sorted(files, key=lambda pair: pair[0].st_mtime):
            with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
                if not _try_lock(file):
                    os.utime(file.fileno())
                elif excess > 0 or time.time() - status.st_mtime >= idle:
                    path.unlink()
                    excess -= status.st_size
