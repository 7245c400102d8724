"""Start and stop benchmark processes, and measure their CPU time and memory."""

from __future__ import annotations

import contextlib
import json
import subprocess
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil

#: Seconds that a process gets to stop before it is killed.
_STOP_WITHIN = 20.0
#: Timeout in seconds for a measuring process.
_LONGEST = 120.0
#: Timeout in seconds for a background process.
_LONGEST_THERE = 600.0


class MeasureError(Exception):
    """A measurement failed or is invalid."""


def cpu_seconds(roots: Sequence[psutil.Process]) -> float:
    """Return user and system seconds of ``roots`` and all their descendants so far.

    This includes descendants that have exited and been reaped, so replaced pool processes still count.
    """
    total = 0.0
    for process in _family(roots):
        with contextlib.suppress(psutil.NoSuchProcess):
            times = process.cpu_times()
            total += times.user + times.system + times.children_user + times.children_system
    return total


def mebibytes(roots: Sequence[psutil.Process]) -> float:
    """Return the resident memory of ``roots`` and their descendants. Shared pages count repeatedly."""
    total = 0
    for process in _family(roots):
        with contextlib.suppress(psutil.NoSuchProcess):
            total += process.memory_info().rss
    return total / 2**20


def _reset_peaks(roots: Sequence[psutil.Process]) -> dict[int, float]:
    """Reset the peak memory of ``roots`` and their descendants, and return their memory by process id."""
    for process in _family(roots):
        with contextlib.suppress(OSError):
            Path(f"/proc/{process.pid}/clear_refs").write_text("5", encoding="ascii")  # proc(5)
    return _peaks(roots)


def _peaks(roots: Sequence[psutil.Process]) -> dict[int, float]:
    peaks = {}
    for process in _family(roots):
        with contextlib.suppress(OSError, IndexError):
            status = Path(f"/proc/{process.pid}/status").read_text(encoding="utf-8")
            peaks[process.pid] = int(status.partition("VmHWM:")[2].split()[0]) / 1_024
    return peaks


def _family(roots: Sequence[psutil.Process]) -> list[psutil.Process]:
    return list(dict.fromkeys(process for root in roots for process in (root, *_children(root))))


def _children(root: psutil.Process) -> list[psutil.Process]:
    with contextlib.suppress(psutil.NoSuchProcess):
        children: list[psutil.Process] = root.children(recursive=True)
        return children
    return []


@contextlib.contextmanager
def running(
    commands: Sequence[Sequence[str]], environments: Sequence[dict[str, str]], log: Path
) -> Iterator[list[psutil.Process]]:
    """Run ``commands`` for the duration of the block, then stop them and their descendants."""
    started: list[psutil.Process] = []
    try:
        for command, environment in zip(commands, environments, strict=True):
            with log.open("ab") as output:
                started.append(
                    psutil.Popen(
                        command,
                        env=environment,
                        stdin=subprocess.DEVNULL,
                        stdout=output,
                        stderr=subprocess.STDOUT,
                    )
                )
        yield started
    finally:
        end(*started)


def end(*roots: psutil.Process) -> None:
    """Stop ``roots``, and kill any of them or their descendants that outlive the timeout."""
    family = _family(roots)
    for root in roots:
        with contextlib.suppress(psutil.NoSuchProcess):
            root.terminate()
    _, left = psutil.wait_procs(family, timeout=_STOP_WITHIN)
    for process in left:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()
    psutil.wait_procs(left, timeout=_STOP_WITHIN)


@dataclass(frozen=True)
class Measured:
    """A measuring process's output, and the CPU time of the watched processes while it ran."""

    answer: dict[str, Any]
    used: dict[str, float]
    """CPU seconds by group name."""
    added: float = 0.0
    """MiB by which the process and those in ``sized`` grew at their peaks."""


class Watch:
    """A CPU stopwatch for named groups of processes."""

    def __init__(self, groups: Mapping[str, Sequence[psutil.Process]]) -> None:
        self._groups = groups
        self._before = {name: cpu_seconds(roots) for name, roots in groups.items()}

    def used(self) -> dict[str, float]:
        """Return each group's CPU seconds since the watch was created."""
        return {name: cpu_seconds(roots) - self._before[name] for name, roots in self._groups.items()}


def in_turn(  # noqa: PLR0913
    command: Sequence[str],
    environment: dict[str, str],
    watched: Mapping[str, Sequence[psutil.Process]],
    log: Path,
    itself: str = "",
    *,
    settle: Callable[[bool], None] = lambda _: None,
    sized: Sequence[psutil.Process] = (),
    longest: float = _LONGEST,
) -> Measured:
    """Run a `benchwork` process, and measure it and the watched processes after its warm-up.

    ``itself`` is the group name under which the process and its descendants are reported. ``settle`` is
    called before each reading of the CPU time, with whether the work is done.

    Raises:
        MeasureError: The process failed, or took more than ``longest`` seconds.
    """
    with log.open("ab") as errors:
        process = psutil.Popen(
            command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, text=True
        )
    too_long = threading.Timer(longest, process.kill)
    too_long.start()
    try:
        _expect(process, command, log)
        settle(False)
        before = _reset_peaks([process, *sized])
        watch = Watch({**watched, itself: [process]} if itself else watched)
        _go(process)
        answer = _expect(process, command, log)
        settle(True)
        used = watch.used()
        added = sum(peak - before.get(pid, 0) for pid, peak in _peaks([process, *sized]).items())
        with contextlib.suppress(BrokenPipeError):
            _go(process)
        if process.wait():
            raise _failure(process, command, log)
    finally:
        too_long.cancel()
        with contextlib.suppress(BrokenPipeError):
            process.stdin.close()
        process.stdout.close()
        end(process)
    return Measured(json.loads(answer), used, added)


def _expect(process: Any, command: Sequence[str], log: Path) -> str:
    line: str = process.stdout.readline()
    if not line:
        raise _failure(process, command, log)
    return line


def _failure(process: Any, command: Sequence[str], log: Path) -> MeasureError:
    tail = "\n".join(log.read_text(errors="replace").splitlines()[-15:])
    return MeasureError(f"{' '.join(command)} exited with {process.wait()}:\n{tail}")


def _go(process: Any) -> None:
    process.stdin.write("\n")
    process.stdin.flush()
