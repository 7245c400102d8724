"""Reads the stacks and memory sizes of prefork processes, from the main process (docs/decisions/0047).

Each pool process has an idle helper thread, which replies with a task's stack. It cannot while C code holds
the GIL, and `faulthandler` then dumps the stacks. That has two dangers, which `Probe` avoids:

- A signal interrupts system calls such as `nanosleep`, even with `SA_RESTART`. So only the helper gets it.
- The dump can crash a process in which Python code is running (cpython #116008). So the signal is sent only
  on evidence that none is, or to a process that is about to be killed.
"""

from __future__ import annotations

import _socket  # gevent and eventlet do not patch it
import contextlib
import faulthandler
import json
import os
import re
import signal
import sys
import threading
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from celery import signals

from clusterkit.runtime._profiling import stacks
from clusterkit.runtime._util.memory import resident

if TYPE_CHECKING:
    from collections.abc import Callable

#: Seconds between measurements of the processes' memory.
SIZE_INTERVAL: Final = 0.5
#: A real-time signal of Linux (SIGRTMAX - 5). Libraries take theirs from the ends of that range.
_SIGNAL: Final = 59
#: Seconds: for a prompt reply, for the evidence that the GIL is held or for a dump, and between polls.
_PROMPT, _TIMEOUT, _POLL = 0.05, 0.5, 0.005
#: A thread that waits for the GIL wakes every 5 ms, so 100 times in `_TIMEOUT`. A starved thread does not.
_MIN_WAKEUPS: Final = 20
_MAX_REQUEST, _MAX_REPLY, _MAX_SIZES = 4_096, 2**18, 4_096
_DUMPED_LINE: Final = re.compile(r'^  File "(.*)", line (\d+) in (.*)$', re.MULTILINE)
#: The function that runs the event loop, and the one that starts a coroutine there and waits for it. The
#: coroutine can take the GIL before the wait begins.
_RUNS_LOOP, _AWAITS = ("/_asyncio/event_loop.py", "_run"), ("/execute/coroutines.py", "_wait")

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
        #: Whether the last stack came from `faulthandler`.
        self.was_dumped = False
        self._files: list[Any] = []
        self._near, self._far = _socket.socketpair(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
        self._files += self._near, self._far
        # Not blocking: the task could not give up the GIL while a dump waited for room.
        reading, writing = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._dumps, self._dump_end = open(reading, "rb", 0), open(writing, "wb", 0)  # noqa: PTH123, SIM115
        self._files += self._dumps, self._dump_end
        self._lock, self._sleep = stacks.new_lock(), stacks.native(time, "sleep")
        self._is_asked = False
        #: The helper's id in the kernel, and the main thread's in Python.
        self._threads: list[int] = []

    def __del__(self) -> None:  # not when the process exits, because a sampler may still use the files
        for file in self._files:
            file.close()

    def adopt(self, pid: int) -> None:
        """Keep the main process's ends of the connection to the new process ``pid``."""
        self.pid, probes[pid] = pid, self
        self._far.close()
        self._dump_end.close()

    def serve(self) -> None:
        """Start the helper thread in the pool process, and wait until it can take the signal."""
        self._near.close()
        self._dumps.close()
        self._far.settimeout(None)
        faulthandler.register(_SIGNAL, self._dump_end, all_threads=True)
        (ready := stacks.new_lock()).acquire()
        # The helper inherits this mask, so time limits and the app's signals reach the same threads as ever.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            stacks.start_thread(self._answer, stacks.thread_id(), ready.release)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        ready.acquire()

    def _answer(self, main_thread: int, on_ready: Callable[[], None]) -> None:
        try:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, {_SIGNAL})
            self._dump_end.write(json.dumps([threading.get_native_id(), main_thread]).encode())
        finally:
            on_ready()
        with contextlib.suppress(OSError):
            while request := self._far.recv(_MAX_REQUEST):
                task_id = json.loads(request)
                self._far.send(json.dumps([task_id, stacks.Reader(task_id).read()]).encode())

    def read(self, task_id: str, *, is_doomed: bool = False) -> list[stacks.Line]:
        """Return the stack of ``task_id``, or [] if it is unknown. This can take a second.

        ``is_doomed`` means that the process is about to be killed, so a dump needs no evidence.
        """
        if not self._lock.acquire(timeout=2 * _TIMEOUT):
            return []
        try:
            return self._read(task_id[: stacks.LONGEST_ID], is_doomed=is_doomed)
        except (OSError, ValueError):  # the process has exited, or has not started its helper
            return []
        finally:
            self._lock.release()

    def _read(self, task_id: str, *, is_doomed: bool) -> list[stacks.Line]:
        self._receive(0)  # a late reply to an earlier request
        if not self._is_asked:
            self._near.send(json.dumps(task_id).encode())
            self._is_asked = True
        reply, may_dump = self._receive(_PROMPT), is_doomed
        self._threads = self._threads or json.loads(self._dumps.read(_MAX_REQUEST) or b"")
        if not (reply or is_doomed):
            before = self._activity()
            reply = self._receive(_TIMEOUT)
            may_dump = not reply and is_gil_held(before, self._activity())
        may_dump = may_dump and not reply and self._has_signal("SigCgt")  # otherwise the signal would kill
        reply = reply or self._receive(0)
        self.was_dumped = may_dump and not reply
        if self.was_dumped:
            return self._dump()
        return [tuple(line) for line in reply[1]] if reply and reply[0] == task_id else []

    def _receive(self, seconds: float) -> Any:
        self._near.settimeout(seconds)
        with contextlib.suppress(TimeoutError, BlockingIOError):
            reply, self._is_asked = self._near.recv(_MAX_REPLY), False
            return json.loads(reply)
        return None

    def _status(self, field: str) -> str:
        """Return a field of the helper's status, as proc_pid_status(5) describes it."""
        text = Path(f"/proc/{self.pid}/task/{self._threads[0]}/status").read_text("ascii", "replace")
        return text.partition(f"\n{field}:")[2].partition("\n")[0]

    def _has_signal(self, field: str) -> bool:
        return bool(int(self._status(field), 16) >> (_SIGNAL - 1) & 1)

    def _activity(self) -> tuple[int, dict[str, int]]:
        ticks = {}
        for thread in Path(f"/proc/{self.pid}/task").iterdir():
            fields = (thread / "stat").read_bytes().rpartition(b")")[2].split()
            ticks[thread.name] = int(fields[11]) + int(fields[12])  # fields 14 and 15 in proc_pid_stat(5)
        return int(self._status("voluntary_ctxt_switches")), ticks

    def _dump(self) -> list[stacks.Line]:
        os.kill(self._threads[0], _SIGNAL)  # Linux delivers it to the thread with that id
        dump, give_up_at = b"", time.monotonic() + _TIMEOUT
        while time.monotonic() < give_up_at:
            self._sleep(_POLL)
            # The signal is pending before its handler runs, and blocked until the handler returns.
            is_whole = dump and not (self._has_signal("ShdPnd") or self._has_signal("SigBlk"))
            dump += self._dumps.read(_MAX_REPLY) or b""
            if is_whole:
                return parse_dump(dump, self._threads[1])
        return []


def is_gil_held(before: tuple[int, dict[str, int]], after: tuple[int, dict[str, int]]) -> bool:
    """Return whether one thread has kept the GIL between two samples, in which the helper did not reply.

    A sample has the helper's wake-ups, and each thread's CPU time in ticks of 10 ms. The helper must have
    waited for the GIL, not for a CPU. And it must not merely have lost the GIL to several busy threads.
    """
    *others, busiest = sorted(ticks - before[1].get(thread, 0) for thread, ticks in after[1].items())
    return after[0] - before[0] >= _MIN_WAKEUPS and sum(others) <= max(busiest // 10, 2)


def parse_dump(dump: bytes, main_thread: int) -> list[stacks.Line]:
    """Return the main thread's stack in the last dump, or the event loop's if that thread waits for it."""
    threads = {}
    parts = re.split(r"(?m)^(?:Current t|T)hread 0x([0-9a-f]+)", dump.decode("unicode_escape", "replace"))
    for thread, text in zip(parts[1::2], parts[2::2], strict=True):
        threads[int(thread, 16)] = [(file, int(at), name) for file, at, name in _DUMPED_LINE.findall(text)]

    def runs(lines: list[stacks.Line], module: str, function: str) -> bool:
        return any(file.endswith(module) and name == function for file, _, name in lines)

    lines = threads.get(main_thread, [])
    if runs(lines, *_AWAITS):
        lines = next((thread for thread in threads.values() if runs(thread, *_RUNS_LOOP)), lines)
    return stacks.trimmed(lines[::-1])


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
    if found := re.search(r"^-(\d+)" if isinstance(error, SystemExit) else r"(?:^|signal )(\d+)", str(error)):
        number = int(found[1])  # billiard's handler of a signal exits with the status -(256 - signal)
        with contextlib.suppress(ValueError):
            cause = f"was killed by {signal.Signals(min(number, 256 - number)).name}"
    size = f"was {sizes[pid] // 1024:,} MiB" if pid in sizes else "is unknown"
    return f"Pool process {pid} {cause}. Its last memory size {size}."
