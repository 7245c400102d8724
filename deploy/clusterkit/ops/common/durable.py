"""Flush files to disk, so that they survive a power cut.

Ansible modules import this file as ``ansible.module_utils.clusterkit_durable``, so it may import only the
standard library.
"""

from __future__ import annotations

import errno
import os
import stat
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path

#: Concurrent calls of fsync(2) share a journal commit and a flush of the disk's cache.
_THREADS = 64


def flush(*paths: Path | str) -> None:
    """Write each file's content, or each directory's entries, to disk. Raise OSError if that fails.

    A file that was created, renamed or deleted needs a flush of its directory too.
    """
    for path in paths:
        try:
            handle = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
        except PermissionError:  # a directory may be writable without being readable
            continue
        try:
            os.fsync(handle)
        except OSError as error:
            if error.errno != errno.EINVAL:  # some shared folders cannot flush a directory
                raise
        finally:
            os.close(handle)


def flush_tree(top: Path) -> None:
    """Flush the directory ``top`` and its contents, except hard links, whose source must be on disk already.

    syncfs(2) would also wait for the data of every other program on the file system.
    """
    from concurrent.futures import ThreadPoolExecutor  # noqa: PLC0415 - most Ansible modules do not need it

    files, folders = [], [str(top)]
    for folder in folders:  # grows during the loop
        with os.scandir(folder) as entries:
            for entry in entries:
                status = entry.stat(follow_symlinks=False)
                if stat.S_ISDIR(status.st_mode):
                    folders.append(entry.path)
                elif stat.S_ISREG(status.st_mode) and status.st_nlink == 1:
                    files.append(entry.path)
    paths = [*files, *folders, str(top.parent)]
    with ThreadPoolExecutor(_THREADS) as pool:
        list(pool.map(lambda number: flush(*paths[number::_THREADS]), range(_THREADS)))


def move(source: Path, target: Path) -> Path:
    """Flush the file ``source``, rename it to ``target`` and flush the new name. Return ``target``."""
    flush(source)
    source.replace(target)
    flush(target.parent)
    return target


def write(path: Path, content: bytes, mode: int = 0o600) -> None:
    """Replace ``path`` atomically and durably.

    Two processes must not write one path at once, because the temporary file has a fixed name. With a fixed
    name, the next write overwrites any temporary file that a killed process left behind.
    """
    partial = path.with_name(f".{path.name}.part")
    try:
        with os.fdopen(os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, mode), "wb") as file:
            os.fchmod(file.fileno(), mode)
            file.write(content)
        move(partial, path)
    except BaseException:
        partial.unlink(missing_ok=True)
        raise


def make_directory(path: Path, mode: int = 0o777) -> None:
    """Create ``path`` and its parents if they are missing, like `mkdir -p`, and flush the new entries."""
    missing = [folder for folder in (path, *path.parents) if not folder.is_dir()]
    path.mkdir(mode, parents=True, exist_ok=True)
    flush(*(folder.parent for folder in missing))
