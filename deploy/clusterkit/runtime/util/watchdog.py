"""Kills a worker's main process if it hangs, so that the service manager restarts it.

The worker sends keep-alives to a small monitor process every few seconds, also while it waits for the broker,
the result store, or running tasks at shutdown. Monitoring starts once tasks can arrive, so a slow start-up
does not count as a hang. If the worker dies, for whatever reason, the monitor kills its tasks' subprocesses.
The monitor runs this file, so import only the standard library here.

systemd gets the keep-alives too (sd_notify(3)). They extend its stop timeout, and its own watchdog ends a
node whose monitor is frozen as well.

A watchdog thread could not run while C code holds the GIL, and the app may use SIGALRM. `WatchdogSec=` in the
unit would kill a worker whose app is slow to import.
"""

from __future__ import annotations

import contextlib
import faulthandler
import os
import select
import signal
import socket
import sys
import time

# Importing `typing` and `subprocess` here would add 1.5 MiB to each monitor.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Final

#: The watchdog timeout in seconds, or 0 for no limit. If it is unset, no monitor runs.
VARIABLE: Final = "CLUSTERKIT_WATCHDOG"
#: The longest time that a worker's shutdown may take, in seconds.
STOP_VARIABLE: Final = "CLUSTERKIT_STOP_TIMEOUT"
_NAME: Final = "the watchdog"
_SYSTEMD: Final = "NOTIFY_SOCKET"
#: Seconds between keep-alives.
INTERVAL: Final = 5.0
_POLL_INTERVAL: Final = 1.0
#: Seconds between SIGABRT and SIGKILL: enough to dump the stacks on a busy machine.
_DUMP_TIME: Final = 10.0
#: Seconds that recording a kill may take, and by which systemd's watchdog is later than the monitor.
_RECORD_TIME: Final = 15.0
_SYSTEMD_DELAY: Final = 30.0
_MICROSECONDS: Final = 1_000_000
#: The messages to the monitor. Task names follow `_TASKS`, one per line.
_ALIVE: Final = "WATCHDOG=1"
_TASKS: Final = "TASKS"
_FINISHED: Final = "FINISHED"


class Watchdog:
    """Sends keep-alives from a worker's main process to the monitor that kills the process if it hangs."""

    def __init__(self) -> None:
        self.seconds = float(os.environ.get(VARIABLE) or 0)
        #: The AMQP heartbeat timeout. RabbitMQ closes a connection after two to three of them without data.
        self.heartbeat = round(self.seconds / 2)
        self._is_enabled = VARIABLE in os.environ
        #: Returns the names of the tasks that run in this process.
        self.list_tasks: Callable[[], set[str]] = set
        self._tasks: set[str] = set()
        self._node = ""
        self._process = 0
        self._has_given_up = False
        self._monitor: socket.socket | None = None
        self._systemd: socket.socket | None = None
        self._stop_by: float | None = None
        self._sent_at = 0.0

    def arm(self, node: str = "") -> None:
        """Turn on hang detection for this process, the Celery node ``node``. Further calls have no effect."""
        if not self._is_enabled or self._process == os.getpid():
            return
        self._node = node
        self._process = os.getpid()
        # Pool processes must not hold the socket open: the monitor exits when it closes.
        os.register_at_fork(after_in_child=self._close)
        # Both watchdogs send SIGABRT first; log the stacks then.
        if sys.__stderr__:
            faulthandler.enable(file=sys.__stderr__, all_threads=True)
        _report(timeout=self.seconds)
        self._start()

    def beat(self) -> None:
        """Send a keep-alive, unless one was already sent in the last `INTERVAL / 2` seconds."""
        if self._process != os.getpid() or time.monotonic() - self._sent_at < INTERVAL / 2:
            return
        if not self._send_keepalive(may_be_stopping=False) and not self._has_given_up:
            self._start()  # the monitor was killed, or could not start

    def beat_while_blocked(self) -> None:
        """Send a keep-alive from another thread, while a task keeps the main thread from handling signals."""
        self._send_keepalive(may_be_stopping=True)

    def _send_keepalive(self, *, may_be_stopping: bool) -> bool:
        self._sent_at = time.monotonic()
        _report(timeout=self.seconds)
        state = [_ALIVE]
        if may_be_stopping if self._stop_by is None else self._sent_at < self._stop_by:
            # The stop timeout of the unit is short; each keep-alive extends it.
            state.append(f"EXTEND_TIMEOUT_USEC={self.seconds * _MICROSECONDS:.0f}")
        if self._systemd and not _send(self._systemd, *state):
            return False
        self._send_tasks(self.list_tasks())
        return _send(self._monitor, _ALIVE)

    def task_starts(self, name: str) -> None:
        """Tell the monitor that the task ``name`` starts in this process, before it can take the GIL."""
        if name not in self._tasks:
            self._send_tasks(self._tasks | {name})

    def _send_tasks(self, names: set[str]) -> None:
        if names != self._tasks:
            self._tasks = names
            _send(self._monitor, _TASKS, *names)

    def finished(self) -> None:
        """Tell the monitor that all tasks have finished, so that it spares what they have left running."""
        _send(self._monitor, _FINISHED)

    def stopping(self) -> None:
        """Make each later keep-alive also extend systemd's stop timeout, so that running tasks can finish."""
        if self._stop_by is None:
            _report("stopping")
            self._stop_by = time.monotonic() + float(os.environ.get(STOP_VARIABLE) or 0)
            self._sent_at = 0.0
            self.beat()

    def _start(self) -> None:
        from clusterkit.runtime.util import safeguards  # noqa: PLC0415 - only the worker can import it

        self._close()
        try:
            self._open()
        except OSError as error:  # the next keep-alive tries again
            safeguards.report(_NAME, f"cannot start or reach its monitor: {error}")
        else:
            safeguards.report(_NAME, "")

    def _open(self) -> None:
        import subprocess  # noqa: PLC0415 - only the worker needs it

        from clusterkit.runtime.util import subprocesses  # noqa: PLC0415 - only the worker can import it

        self._sent_at = time.monotonic()
        self._tasks = set()
        if self.seconds and (address := os.environ.get(_SYSTEMD)):
            self._systemd = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
            self._systemd.connect(address.replace("@", "\0", 1) if address.startswith("@") else address)
            self._systemd.settimeout(0)
            _send(self._systemd, f"WATCHDOG_USEC={(self.seconds + _SYSTEMD_DELAY) * _MICROSECONDS:.0f}")
        self._monitor, monitor_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._monitor.settimeout(0)
        arguments = [str(os.getpid()), str(self.seconds), str(subprocesses.NODE), self._node]
        command = [sys.executable, "-I", "-S", __file__, *arguments]
        with monitor_end:
            done = subprocess.run(command, stdin=monitor_end.fileno(), stdout=subprocess.DEVNULL, check=False)
        if done.returncode:  # it has logged the error, and would do so at each attempt
            self._has_given_up = True
            raise ChildProcessError("the process exited at start-up")

    def _close(self) -> None:
        for receiver in (self._monitor, self._systemd):
            if receiver:
                receiver.close()


def _send(receiver: socket.socket | None, *lines: str) -> bool:
    """Send ``lines`` as one message. Return whether ``receiver`` is still there."""
    if receiver is None:
        return False
    try:
        receiver.send("\n".join(lines).encode())
    except OSError as error:
        return isinstance(error, BlockingIOError)  # the buffer is full of unread keep-alives
    return True


def _report(state: str = "", timeout: float = 0) -> None:
    from clusterkit.runtime.util.probes import status  # noqa: PLC0415 - only the worker can import it

    status.report(state, timeout)


watchdog = Watchdog()


class Process:
    """A process that is identified by its pid and start time, because a pid can be reused.

    A pidfd would need no polling, but conda-forge's Python 3.12.15 has no `os.pidfd_open`.

    Raises:
        OSError: there is no process ``pid``, or /proc does not show it.
    """

    def __init__(self, pid: int) -> None:
        self._pid = pid
        _, self._started = self._state_and_start()

    def _state_and_start(self) -> tuple[bytes, bytes]:
        with open(f"/proc/{self._pid}/stat", "rb") as file:  # noqa: PTH123 - pathlib costs memory
            fields = file.read().rpartition(b")")[2].split()
        return fields[0], fields[19]  # fields 3 and 22 in proc_pid_stat(5)

    def is_running(self) -> bool:
        """Return whether the process has not exited."""
        try:
            state, started = self._state_and_start()
        except (FileNotFoundError, ProcessLookupError):
            return False
        return started == self._started and state not in {b"Z", b"X"}

    def kill(self) -> None:
        """Send SIGABRT for a stack dump, then SIGKILL if the process still runs after 10 s."""
        self._send(signal.SIGABRT)
        self._send(signal.SIGCONT)  # a stopped process would not handle it
        self.wait(_DUMP_TIME)
        self._send(signal.SIGKILL)

    def wait(self, seconds: float) -> bool:
        """Wait up to ``seconds`` for the process to exit. Return whether it has."""
        give_up_at = time.monotonic() + seconds
        while self.is_running() and time.monotonic() < give_up_at:
            time.sleep(_POLL_INTERVAL / 1_000)  # the broker redelivers its tasks at once
        return not self.is_running()

    def _send(self, number: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            if self.is_running():
                os.kill(self._pid, number)


class Monitor:
    """Receives the ``messages`` of a worker's main ``process``."""

    def __init__(self, process: Process, messages: socket.socket) -> None:
        self._process = process
        self._messages = messages
        #: The names of the tasks that have run in the process since its last keep-alive.
        self.tasks: list[str] = []
        self.has_finished = False

    def wait_for_hang(self, seconds: float) -> bool:
        """Return True after ``seconds`` (0: never) without a keep-alive, or False if the process disconnects.

        Time in which the monitor itself is suspended (a sleeping laptop, a frozen container) does not count.
        """
        idle = 0.0
        while not seconds or idle < seconds:
            if not select.select([self._messages], [], [], _POLL_INTERVAL)[0]:
                if not self._process.is_running():
                    return False
                idle += _POLL_INTERVAL
                continue
            kind, *lines = self._receive().split("\n")
            if kind == _ALIVE:
                idle = 0.0
            elif kind == _TASKS:
                self.tasks = lines
            elif kind == _FINISHED:
                self.has_finished = True
            else:
                return False
        return True

    def _receive(self) -> str:
        try:
            return self._messages.recv(4096).decode(errors="replace")
        except OSError:
            return ""


def _record_kill(node: str, seconds: float, tasks: list[str]) -> None:
    import subprocess  # noqa: PLC0415 - it costs memory

    command = [sys.executable, "-P", "-m", "clusterkit.runtime.worker.node.kill_record"]
    with contextlib.suppress(OSError, subprocess.TimeoutExpired):
        subprocess.run([*command, node, str(seconds), *tasks], timeout=_RECORD_TIME, check=False)


def main(arguments: list[str]) -> None:
    """Kill the parent process if its keep-alives on stdin stop, and its tasks' subprocesses if it dies.

    ``arguments`` has the parent's pid, the timeout in seconds, its `subprocesses.NODE` and its node name.
    """
    sys.path.append(os.path.dirname(__file__))  # noqa: PTH120 - pathlib costs memory
    subprocesses = __import__("subprocesses")  # not through the package, whose import costs memory
    pid = int(arguments[0])
    seconds = float(arguments[1])
    mark, node = arguments[2:]
    process = Process(pid)
    leads_group = os.getpgid(pid) == pid == os.getpgrp()
    if os.fork():
        return  # detach: the worker's children are its pool
    # Stop signals are meant for the worker; the monitor exits after it.
    for caught in (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT):
        signal.signal(caught, signal.SIG_IGN)
    monitor = Monitor(process, socket.socket(fileno=os.dup(0)))
    hangs = monitor.wait_for_hang(seconds)
    if hangs:
        sys.stderr.write(
            f"watchdog: the main process {pid} has been unresponsive for {seconds:.0f} s;"
            " killing it so that it is restarted\n"
        )
        sys.stderr.flush()
        if node:  # first: systemd and Docker end the monitor together with the worker
            _record_kill(node, seconds, monitor.tasks)
        process.kill()
    if not monitor.has_finished and process.wait(_DUMP_TIME):
        subprocesses.kill_all(int(mark))
    if hangs and leads_group:  # kill the pool too: the broker is already redelivering its tasks
        os.killpg(pid, signal.SIGKILL)


if __name__ == "__main__":
    main(sys.argv[1:])
