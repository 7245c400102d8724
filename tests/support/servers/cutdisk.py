"""A file system that can lose its power: ext4 on a loop device. It needs root."""

from __future__ import annotations

import contextlib
import fcntl
import os
import struct
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

#: EXT4_IOC_SHUTDOWN and EXT4_GOING_FLAGS_NOLOGFLUSH (linux/ext4.h).
_SHUTDOWN, _NO_LOG_FLUSH = 0x8004587D, 2
#: Without the periodic commit, and without the flush that ext4 adds when a rename replaces a file.
_OPTIONS = "loop,commit=600,noauto_da_alloc"


class Disk:
    """The file system that is mounted at ``path``."""

    def __init__(self, folder: Path) -> None:
        self.path, self.image = folder / "disk", folder / "disk.img"

    def mount(self) -> None:
        subprocess.run(["mount", "-o", _OPTIONS, self.image, self.path], check=True)

    def cut(self, then: Callable[[], object] = lambda: None) -> None:
        """Discard everything that has not been flushed, and mount the file system again.

        ``then`` runs while the power is off. It must close the files that are still open.
        """
        witness = self.path / "witness"
        witness.write_text("not flushed")
        handle = os.open(self.path, os.O_RDONLY)
        fcntl.ioctl(handle, _SHUTDOWN, struct.pack("I", _NO_LOG_FLUSH))
        os.close(handle)
        then()
        subprocess.run(["umount", self.path], check=True)
        # Another mount namespace, such as a starting container's, can keep the file system that was shut
        # down, and `mount` would return that one. A copy of the image gets a loop device of its own.
        copy = self.image.with_suffix(".copy")
        subprocess.run(["cp", "--sparse=always", self.image, copy], check=True)
        copy.replace(self.image)
        self.mount()
        assert not witness.exists() or not witness.read_text(), "the cut discarded nothing"


@contextlib.contextmanager
def mounted(folder: Path) -> Iterator[Disk]:
    """Yield an empty file system of 2 GiB in ``folder``. Skip the test if this machine cannot mount one."""
    if os.geteuid() or not Path("/dev/loop-control").exists():
        pytest.skip("needs root and loop devices")
    disk = Disk(folder)
    disk.path.mkdir()
    subprocess.run(["mkfs.ext4", "-q", disk.image, "2G"], check=True, capture_output=True)
    disk.mount()
    try:
        yield disk
    finally:
        subprocess.run(["umount", "--lazy", disk.path], check=False)
        disk.image.unlink()
