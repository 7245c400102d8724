"""Kills a worker's main process if it hangs, so that the service manager restarts it.

The worker sends sd_notify(3) keep-alives every few seconds, also while it waits for the broker, the result
store, or running tasks at shutdown. Under systemd, systemd's watchdog receives the keep-alives. Under
supervisor or Compose, a small monitor process receives them. The monitor runs this file, so import only the
standard library here. Monitoring starts once tasks can arrive, so a slow start-up does not count as a hang.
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
    from typing import Final

#: The watchdog timeout in seconds. If it is unset, the watchdog is off.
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
_MICROSECONDS: Final = 1_000_000


class Watchdog:
    """Sends keep-alives from a worker's main process to the monitor that kills the process if it hangs."""

    def __init__(self) -> None:
        self.seconds = float(os.environ.get(VARIABLE) or 0)
        self._process = 0
        self._socket: socket.socket | None = None
        self._stop_by: float | None = None
        self._sent_at = 0.0

    def arm(self) -> None:
        """Turn on hang detection for this process. Further calls have no effect."""
        if not self.seconds or self._process == os.getpid():
            return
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
        now = time.monotonic()
        if self._process != os.getpid() or now - self._sent_at < INTERVAL / 2:
            return
        _report(timeout=self.seconds)
        state = ["WATCHDOG=1"]
        if self._stop_by is not None and now < self._stop_by:
            # The stop timeout of the unit is short; each keep-alive extends it.
            state.append(f"EXTEND_TIMEOUT_USEC={self.seconds * _MICROSECONDS:.0f}")
        self._notify("\n".join(state))

    def stopping(self) -> None:
        """Make each later keep-alive also extend systemd's stop timeout, so that running tasks can finish."""
        if self._stop_by is None:
            _report("stopping")
            self._stop_by = time.monotonic() + float(os.environ.get(STOP_VARIABLE) or 0)
            self._sent_at = 0.0
            self.beat()

    def _start(self) -> None:
        from clusterkit.runtime._util import safeguards  # noqa: PLC0415 - only the worker can import it

        self._close()
        try:
            self._open()
        except OSError as error:  # the next keep-alive tries again
            safeguards.report(_NAME, f"cannot start or reach its monitor: {error}")
        else:
            safeguards.report(_NAME, "" if self.seconds else "its monitor process exited at start-up")

    def _open(self) -> None:
        address = os.environ.get(_SYSTEMD)
        if address:
            self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
            self._socket.connect(address.replace("@", "\0", 1) if address.startswith("@") else address)
        else:
            import subprocess  # noqa: PLC0415 - only the worker needs it

            self._socket, monitor_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            with monitor_end:
                command = [sys.executable, "-I", "-S", __file__, str(os.getpid()), str(self.seconds)]
                done = subprocess.run(
                    command, stdin=monitor_end.fileno(), stdout=subprocess.DEVNULL, check=False
                )
            if done.returncode:  # it has logged the error
                self.seconds = self._process = 0
                _report(timeout=float("inf"))
                return
        self._socket.settimeout(0)
        self._sent_at = time.monotonic()
        self._socket.send(f"WATCHDOG_USEC={self.seconds * _MICROSECONDS:.0f}".encode())

    def _notify(self, state: str) -> None:
        self._sent_at = time.monotonic()
        with contextlib.suppress(OSError):
            if self._socket:
                with contextlib.suppress(BlockingIOError):  # the buffer is full of unread keep-alives
                    self._socket.send(state.encode())
                return
        self._start()  # the monitor was killed, or could not start

    def _close(self) -> None:
        if self._socket:
            self._socket.close()


def _report(state: str = "", timeout: float = 0) -> None:
    from clusterkit.runtime._util.probes import status  # noqa: PLC0415 - only the worker can import it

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
        give_up_at = time.monotonic() + _DUMP_TIME
        while self.is_running() and time.monotonic() < give_up_at:
            time.sleep(_POLL_INTERVAL / 20)
        self._send(signal.SIGKILL)

    def _send(self, number: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            if self.is_running():
                os.kill(self._pid, number)


def watch(process: Process, seconds: float, keepalives: socket.socket) -> str:
    """Wait until ``process`` exits (return "") or sends no keep-alive for ``seconds`` (return a message).

    Time in which the monitor itself is suspended (a sleeping laptop, a frozen container) does not count
    towards ``seconds``.
    """
    idle = 0.0
    while True:
        ready, _, _ = select.select([keepalives], [], [], _POLL_INTERVAL)
        if not process.is_running() or (ready and not _receive(keepalives)):
            return ""
        idle = 0.0 if ready else idle + _POLL_INTERVAL
        if idle >= seconds:
            return f"has been unresponsive for {idle:.0f} s"


def _receive(keepalives: socket.socket) -> bool:
    try:
        return bool(keepalives.recv(4096))
    except OSError:
        return False


def main(arguments: list[str]) -> None:
    """Kill the parent process if its keep-alives on stdin stop. ``arguments`` is [parent's pid, timeout]."""
    pid, seconds = int(arguments[0]), float(arguments[1])
    process = Process(pid)
    leads_group = os.getpgid(pid) == pid == os.getpgrp()
    if os.fork():
        return  # detach: the worker's children are its pool
    # Stop signals are meant for the worker; the monitor exits after it.
    for caught in (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT):
        signal.signal(caught, signal.SIG_IGN)
    reason = watch(process, seconds, socket.socket(fileno=os.dup(0)))
    if reason:
        sys.stderr.write(f"watchdog: the main process {pid} {reason}; killing it so that it is restarted\n")
        sys.stderr.flush()
        process.kill()
        if leads_group:  # kill the pool too: the broker is already redelivering its tasks
            os.killpg(pid, signal.SIGKILL)


if __name__ == "__main__":
    main(sys.argv[1:])
