"""Records of task runs, in memory-mapped files that every process of every system shares.

Each task has a run count and a finish time. Recording needs no connection and costs the same for all systems,
and the benchmark sees missing and repeated runs while it is in progress.
"""

from __future__ import annotations

import mmap
import os
import time
from pathlib import Path
from typing import Final

#: Names the directory of the files; a worker node of the kit has them below its cluster's home.
DIRECTORY: Final = "BENCH_DIRECTORY"
#: Bytes per recorded time: seconds, as a double.
_TIME: Final = 8


class Marks:
    """The records of ``count`` tasks, numbered from 0."""

    def __init__(self, directory: Path) -> None:
        self.count = (directory / "ran").stat().st_size
        self._ran = _mapped(directory / "ran")
        self._finish_times = memoryview(_mapped(directory / "finished")).cast("d")

    @classmethod
    def new(cls, directory: Path, count: int) -> Marks:
        """Create empty files, replacing any existing ones."""
        directory.mkdir(parents=True, exist_ok=True)
        for name, size in (("finished", count * _TIME), ("ran", count)):
            unfinished = directory / f"{name}.part"
            unfinished.write_bytes(bytes(size))
            unfinished.rename(directory / name)  # processes that map the old file keep writing there
        return cls(directory)

    def ran(self, number: int) -> None:
        """Record that task ``number`` ran. The run count is capped at 2."""
        self._finish_times[number] = self._finish_times[number] or time.monotonic()
        self._ran[number] = min(self._ran[number] + 1, 2)

    def done(self) -> int:
        """Return how many tasks ran."""
        return self.count - self._ran[:].count(0)

    def twice(self) -> int:
        """Return how many ran more than once."""
        return self._ran[:].count(2)

    def pace(self, warm: int) -> float:
        """Return tasks per second, from the end of ``warm`` warm-up tasks to the last task.

        The rate uses the times that the tasks recorded, so it does not depend on when the benchmark polls.
        """
        times = sorted(self._finish_times)
        return (len(times) - warm) / (times[-1] - times[warm - 1])


def _mapped(path: Path) -> mmap.mmap:
    with path.open("r+b") as file:
        return mmap.mmap(file.fileno(), 0)


def _directory() -> Path:
    return Path(os.environ.get(DIRECTORY) or Path(os.environ["CLUSTERKIT_HOME"]) / "bench")


_opened: Marks | None = None


def here() -> Marks:
    """Return this process's `Marks`, opening the files on the first call."""
    global _opened  # noqa: PLW0603 - one per process
    if _opened is None:
        _opened = Marks(_directory())
    return _opened
