"""Reads the stacks and memory sizes of prefork processes, from the main process.

Each pool process has an idle helper thread, which replies with a task's stack. It cannot while C code holds
the GIL.
"""

from __future__ import annotations

import _socket  # gevent and eventlet do not patch it
import contextlib
import json
import re
import signal
import sys
from collections.abc import Callable
from typing import Any, Final

from celery import signals

from clusterkit.runtime.compat.profiling import stacks
from clusterkit.runtime.util.memory import resident

#: Seconds between measurements of the processes' memory.
SIZE_INTERVAL: Final = 0.5
#: Seconds to wait for a helper's reply.
_TIMEOUT: Final = 0.5
_MAX_REQUEST, _MAX_REPLY, _MAX_SIZES = 4_096, 2**18, 4_096

#: Process id -> the probe of a live pool process.
probes: Final[dict[int, Probe]] = {}
#: Process id -> its last RSS in KiB. An entry outlives its process, whose task Celery fails much later.
sizes: Final[dict[int, int]] = {}
#: The probe of the process that is being forked.
_forking: Final[list[Probe]] = []


class Probe:
    """The connection to the helper thread of one pool process. Create it before the fork."""

    def __init__(self) -> None:
        self.pid = 0
        self._files: list[Any] = []
        self._near, self._far = _socket.socketpair(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
        self._files += self._near, self._far
        self._lock = stacks.new_lock()
        self._is_asked = False

    def __del__(self) -> None:  # not when the process exits, because a sampler may still use the files
        for file in self._files:
            file.close()

    def adopt(self, pid: int) -> None:
        """Keep the main process's end of the connection to the new process ``pid``."""
        self.pid, probes[pid] = pid, self
        self._far.close()

    def serve(self) -> None:
        """Start the helper thread in the pool process."""
        self._near.close()
        self._far.settimeout(None)
        # The helper inherits this mask, so time limits and the app's signals reach the same threads as ever.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            stacks.start_thread(self._answer)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def _answer(self) -> None:
        with contextlib.suppress(OSError):
            while request := self._far.recv(_MAX_REQUEST):
                task_id = json.loads(request)
                self._far.send(json.dumps([task_id, stacks.Reader(task_id).read()]).encode())

    def read(self, task_id: str) -> list[stacks.Line]:
        """Return the stack of ``task_id``, or [] if it is unknown. This can take a second."""
        if not self._lock.acquire(timeout=_TIMEOUT):
            return []
        try:
            return self._read(task_id[: stacks.LONGEST_ID])
        except (OSError, ValueError):  # the process has exited
            return []
        finally:
            self._lock.release()

    def _read(self, task_id: str) -> list[stacks.Line]:
        self._receive(0)  # a late reply to an earlier request
        if not self._is_asked:
            self._near.send(json.dumps(task_id).encode())
            self._is_asked = True
        reply = self._receive(_TIMEOUT)
        return [tuple(line) for line in reply[1]] if reply and reply[0] == task_id else []

    def _receive(self, seconds: float) -> Any:
        self._near.settimeout(seconds)
        with contextlib.suppress(TimeoutError, BlockingIOError):
            reply, self._is_asked = self._near.recv(_MAX_REPLY), False
            return json.loads(reply)
        return None


def fork(create: Callable[[], Any]) -> Any:
    """Call ``create``, which starts and returns a pool process, and give that process a probe."""
    if sys.platform == "linux":
        with contextlib.suppress(OSError):  # too many open files
            _forking.append(Probe())
    try:
        process = create()
        for probe in _forking:
            probe.adopt(process.pid)
    finally:
        _forking.clear()
    return process


@signals.worker_process_init.connect  # type: ignore[untyped-decorator]
def _start_helper(**_: Any) -> None:
    probes.clear()
    if _forking:
        _forking.pop().serve()


def measure_sizes() -> None:
    """Record the memory size of each pool process in `sizes`."""
    for pid in list(probes):
        if size := resident(pid):
            sizes.pop(pid, None)  # the oldest entries are then those of exited processes
            sizes[pid] = size
    for pid in list(sizes)[:-_MAX_SIZES]:
        del sizes[pid]


def explain_exit(pid: int, error: BaseException) -> str:
    """Return how the process ``pid`` ended, from the ``error`` of its job, and its last memory size."""
    cause = "exited"
    # `SystemExit` has a negative status for a signal, and `Terminated` a positive one.
    if match := re.search(r"^-(\d+)" if isinstance(error, SystemExit) else r"(?:^|signal )(\d+)", str(error)):
        number = int(match[1])  # billiard's handler of a signal exits with the status -(256 - signal)
        with contextlib.suppress(ValueError):
            cause = f"was killed by {signal.Signals(min(number, 256 - number)).name}"
    size = f"was {sizes[pid] // 1024:,} MiB" if pid in sizes else "is unknown"
    return f"Pool process {pid} {cause}. Its last memory size {size}."
