"""A worker node whose main process stands still is ended, so that its service manager starts it anew.

The loop of the main process says every few seconds that it turns. It says so in systemd's words
(sd_notify(3)) to whoever runs it: to systemd, whose watchdog it is then; elsewhere (supervisor, Compose),
where nobody listens, to a small process of its own, which this file is when it is run. Nothing is watched
before the first tasks can arrive: an app may take its time to start.

Waits that may last (for a broker or a result store that is away, for running tasks of
a worker that stops) go on saying so. Only standard modules: the watching process shall be small.
"""

from __future__ import annotations

import contextlib
import faulthandler
import os
import select
import signal
import socket
import subprocess
import sys
import time
from typing import Final

#: Names the seconds after which a main process that stands still is ended; without it nothing watches.
VARIABLE: Final = "CLUSTERKIT_WATCHDOG"
#: Names the seconds that a worker which was asked to stop may take at most.
STOP_VARIABLE: Final = "CLUSTERKIT_STOP_TIMEOUT"
#: Where systemd listens, if it does.
_SYSTEMD: Final = "NOTIFY_SOCKET"
#: Seconds between two signs of life.
INTERVAL: Final = 5.0
#: Seconds between two looks whether it is there.
_LOOK: Final = 1.0
#: Seconds that a process has for writing down where it stands, on a busy machine, before it is killed.
_LAST_WORDS: Final = 10.0
_MICROSECONDS: Final = 1_000_000


class Watchdog:
    """What a main process tells that it is alive."""

    def __init__(self) -> None:
        self.seconds = float(os.environ.get(VARIABLE) or 0)
        self._process = 0
        self._socket: socket.socket | None = None
        self._stop_by: float | None = None
        self._told = 0.0

    def arm(self) -> None:
        """Have this process watched from now on; a second time changes nothing."""
        if not self.seconds or self._process == os.getpid():
            return
        self._process = os.getpid()
        # A pool's process must not hold the socket open: its end tells the watching process that of this one.
        os.register_at_fork(after_in_child=self._close)
        # Whoever ends it sends SIGABRT first: the log then says where it stood.
        if sys.__stderr__:
            faulthandler.enable(file=sys.__stderr__, all_threads=True)
        self._open()
        if self.seconds:
            self._tell(f"WATCHDOG_USEC={self.seconds * _MICROSECONDS:.0f}")

    def beat(self) -> None:
        """Say that the main process is alive, unless it has just said so."""
        now = time.monotonic()
        if self._process != os.getpid() or now - self._told < INTERVAL / 2:
            return
        words = ["WATCHDOG=1"]
        if self._stop_by is not None and now < self._stop_by:
            # systemd gives a stopping service little time of its own; each sign of life gives it more.
            words.append(f"EXTEND_TIMEOUT_USEC={self.seconds * _MICROSECONDS:.0f}")
        self._tell("\n".join(words))

    def stopping(self) -> None:
        """Say that the process was asked to stop, and that tasks may still run for long."""
        if self._stop_by is None:
            self._stop_by = time.monotonic() + float(os.environ.get(STOP_VARIABLE) or 0)
            self._told = 0.0
            self.beat()

    def _open(self) -> None:
        address = os.environ.get(_SYSTEMD)
        if address:
            self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
            self._socket.connect(address.replace("@", "\0", 1) if address.startswith("@") else address)
        else:
            self._socket, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            with theirs:
                command = [sys.executable, "-I", "-S", __file__, str(os.getpid()), str(self.seconds)]
                done = subprocess.run(command, stdin=theirs.fileno(), stdout=subprocess.DEVNULL, check=False)
            if done.returncode:  # it has said why; a kernel before 5.3 has no pidfd_open(2)
                self.seconds = self._process = 0
                sys.stderr.write("watchdog: nobody would notice if this worker node stood still\n")
        self._socket.settimeout(0)

    def _tell(self, words: str) -> None:
        self._told = time.monotonic()
        assert self._socket  # noqa: S101 - set together with the process
        try:
            self._socket.send(words.encode())
        except BlockingIOError:
            pass  # it has enough unread signs of life
        except OSError:  # the watching process was ended, by mistake or for want of memory
            with contextlib.suppress(OSError):
                self._close()
                self._open()

    def _close(self) -> None:
        if self._socket:
            self._socket.close()


#: This process's.
watchdog = Watchdog()


def watch(process: int, seconds: float, signs: socket.socket) -> str:
    """Return when a process has ended, or has given no sign for so many seconds: then why.

    ``process`` is a file descriptor of it (pidfd_open(2)), which cannot come to mean another one. A pause of
    this very process (a suspended laptop, a frozen container) is no silence of the other's.
    """
    silent = 0.0
    while True:
        ready, _, _ = select.select([process, signs.fileno()], [], [], _LOOK)
        if process in ready or (ready and not _heard(signs)):
            return ""
        silent = 0.0 if ready else silent + _LOOK
        if silent >= seconds:
            return f"has stood still for {silent:.0f} s"


def _heard(signs: socket.socket) -> bool:
    """Take a sign of life; False when there will be none any more."""
    try:
        return bool(signs.recv(4096))
    except OSError:
        return False


def end(process: int) -> None:
    """End a process, of which ``process`` is a file descriptor: first so that it says where it stands."""
    with contextlib.suppress(ProcessLookupError):
        signal.pidfd_send_signal(process, signal.SIGABRT)
        if not select.select([process], [], [], _LAST_WORDS)[0]:
            signal.pidfd_send_signal(process, signal.SIGKILL)


def main(arguments: list[str]) -> None:
    """Watch the parent, whose process id and seconds are given; its signs of life come in on stdin."""
    number, seconds = int(arguments[0]), float(arguments[1])
    process = os.pidfd_open(number)
    in_its_group = os.getpgid(number) == number == os.getpgrp()
    if os.fork():
        return  # no child of the one it watches, whose children are its pool
    # Who stops the service stops the process that is watched, and this ends with it.
    for caught in (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT):
        signal.signal(caught, signal.SIG_IGN)
    why = watch(process, seconds, socket.socket(fileno=os.dup(0)))
    if why:
        sys.stderr.write(
            f"watchdog: the main process {number} {why}: ending it; its service manager starts it anew\n"
        )
        sys.stderr.flush()
        end(process)
        if in_its_group:  # its pool's processes: what they run comes again, at once, elsewhere
            os.killpg(number, signal.SIGKILL)


if __name__ == "__main__":
    main(sys.argv[1:])
