"""A disk whose flushes take as long as a cloud volume's: a preloaded library delays `fsync` and `fdatasync`.

It adds only latency. A real volume also limits operations and bytes per second, and sometimes stalls.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import struct
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path

import psutil

# The delay comes first, so that a power cut during it loses the data.
_SOURCE = r"""
#include <fcntl.h>
#include <stdint.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

static volatile struct { int64_t microseconds, flushes, held; } *state;

__attribute__((constructor)) static void load(void) {
    int file = open(STATE, O_RDWR);
    if (file < 0) return;
    void *mapped = mmap(0, sizeof *state, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (mapped != MAP_FAILED) state = mapped;
    close(file);
}

static int flush(long call, int file) {
    if (state) {
        __sync_fetch_and_add(&state->flushes, 1);
        if (state->microseconds < 0) {
            __sync_fetch_and_add(&state->held, 1);
            while (state->microseconds < 0) usleep(1000);
        }
        int64_t delay = state->microseconds;
        if (delay > 0) usleep(delay);
    }
    return syscall(call, file);
}

int fsync(int file) { return flush(SYS_fsync, file); }
int fdatasync(int file) { return flush(SYS_fdatasync, file); }
"""
#: The fields of the library's state, by their offsets.
_FIELD, _DELAY, _FLUSHES, _HELD = struct.Struct("q"), 0, 8, 16
_OVERLAY = 'mount -t overlay -o "lowerdir=/etc,upperdir=$0/upper,workdir=$0/work" overlay /etc && exec "$@"'


class SlowDisk:
    """The flushes of all processes that load `library`. They start with no delay.

    Raises:
        FileNotFoundError: There is no C compiler.
    """

    def __init__(self, folder: Path) -> None:
        if not shutil.which("cc"):
            raise FileNotFoundError("a slow disk needs a C compiler: apt-get install gcc libc6-dev")
        self._folder = folder.resolve() / "slow-disk"
        self._folder.mkdir(parents=True)
        self.library, self._state = self._folder / "slowdisk.so", self._folder / "state"
        self._state.write_bytes(bytes(3 * _FIELD.size))
        options = ["-shared", "-fPIC", "-O1", f'-DSTATE="{self._state}"', "-o", str(self.library)]
        subprocess.run(["cc", *options, "-x", "c", "-"], input=_SOURCE, text=True, check=True)

    @property
    def environment(self) -> dict[str, str]:
        """The variables that put a process on this disk."""
        return {"LD_PRELOAD": str(self.library)}

    def command(self, words: Sequence[str]) -> list[str]:
        """Return a command that runs ``words`` and all its descendants on this disk. It needs root.

        A deployment gives its services a clean environment, so the library is named in `/etc/ld.so.preload`,
        on an overlay that only the command's own mount namespace has.
        """
        overlay = self._folder / f"etc-{len(list(self._folder.iterdir()))}"
        for name in ("upper", "work"):
            (overlay / name).mkdir(parents=True)
        (overlay / "upper" / "ld.so.preload").write_text(f"{self.library}\n")
        return ["unshare", "--mount", "--propagation", "private", "sh", "-c", _OVERLAY, str(overlay), *words]

    def serves(self, process: psutil.Process) -> bool:
        """Return whether ``process`` is on this disk."""
        return str(self._state) in Path(f"/proc/{process.pid}/maps").read_text()

    def delay(self, milliseconds: float) -> None:
        """Add ``milliseconds`` to each flush from now on."""
        self._write(_DELAY, round(1_000 * milliseconds))

    @property
    def flushes(self) -> int:
        """The number of flushes that have begun."""
        return self._read(_FLUSHES)

    @property
    def held(self) -> int:
        """The number of flushes that the latest `stalled` has stopped."""
        return self._read(_HELD)

    @contextlib.contextmanager
    def stalled(self) -> Iterator[None]:
        """Stop each flush before it writes anything, until the block ends."""
        before = self._read(_DELAY)
        self._write(_HELD, 0)
        self._write(_DELAY, -1)
        try:
            yield
        finally:
            self._write(_DELAY, before)

    def _read(self, offset: int) -> int:
        return int(_FIELD.unpack_from(self._state.read_bytes(), offset)[0])

    def _write(self, offset: int, value: int) -> None:
        with self._state.open("r+b") as file:
            os.pwrite(file.fileno(), _FIELD.pack(value), offset)
