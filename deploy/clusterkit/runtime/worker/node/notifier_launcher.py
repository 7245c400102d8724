"""Keeps one dead-letter notifier (`clusterkit.runtime.services.deadletter_notifier`) running on each host.

The notifier stores a failure result for each dead-lettered task. It holds a host-wide lock, and exits with
the worker that started it. Each worker polls that lock, and runs this file if it is free. A separate process
keeps the notifier's blocking calls and errors away from the worker.
"""

from __future__ import annotations

import fcntl
import json
import os
import select
import signal
import socket
import subprocess
import sys
import time
from typing import Final

#: The variable with the path of the cluster file, which serves as the lock.
_CONFIG: Final = "CLUSTERKIT_CONFIG"
_NAME: Final = "the dead-letter notifier"
_MODULE: Final = "clusterkit.runtime.services.deadletter_notifier"
#: Seconds before the notifier imports Celery, which would take a core from the worker's first tasks.
_START_DELAY: Final = 1.0
#: Minimum seconds between starts, so that a crash loop does not occupy a core.
_RESTART_DELAY: Final = 30.0


class Notifier:
    """Starts and restarts a worker's dead-letter notifier process, which reports dead-lettered tasks."""

    def __init__(self, node: str, settings: dict[str, float]) -> None:
        self._arguments = node, json.dumps(settings)
        self._socket: socket.socket | None = None
        self._started_at = -_RESTART_DELAY

    def start(self) -> None:
        """Start the process that stores a failure result for each dead-lettered task.

        Do nothing if it runs on this host, if this worker started it in the last 30 seconds, or if the worker
        is not configured for a cluster. A process that exits in its first 30 seconds counts as a failed
        safeguard, until a later one has run for that long or another worker has taken over.
        """
        from clusterkit.runtime.util import safeguards  # noqa: PLC0415 - only the worker can import it

        if not os.environ.get(_CONFIG):
            return
        is_new = time.monotonic() - self._started_at < _RESTART_DELAY
        if self._is_running():
            if not is_new:
                safeguards.report(_NAME, "")
        elif is_new:
            safeguards.report(_NAME, f"its process exited within {_RESTART_DELAY:g} s of its start")
        else:
            try:
                if _is_locked():
                    safeguards.report(_NAME, "")
                else:
                    self._launch()
            except OSError as error:
                safeguards.report(_NAME, f"cannot start its process: {error}")

    def _launch(self) -> None:
        if not self._socket:
            # Pool processes must not keep the socket open: EOF signals that the main process has exited.
            os.register_at_fork(after_in_child=self._close)

        self._close()
        self._started_at = time.monotonic()
        self._socket, theirs = socket.socketpair()
        self._socket.settimeout(0)
        with theirs:
            command = [sys.executable, "-I", "-S", __file__, *self._arguments]
            done = subprocess.run(command, stdin=theirs.fileno(), stdout=subprocess.DEVNULL, check=False)
        if done.returncode == os.EX_TEMPFAIL:  # another worker was faster
            self._started_at = -_RESTART_DELAY
            self._close()

    def _is_running(self) -> bool:
        if not self._socket:
            return False
        try:
            return bool(self._socket.recv(1))
        except BlockingIOError:  # no EOF, so it is running
            return True
        except OSError:
            return False

    def _close(self) -> None:
        if self._socket:
            self._socket.close()


def _is_locked() -> bool:
    lock = os.open(os.environ[_CONFIG], os.O_RDONLY)
    try:
        fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        fcntl.flock(lock, fcntl.LOCK_UN)  # closing is not enough if another thread has just forked
    except BlockingIOError:
        return True
    finally:
        os.close(lock)
    return False


def main(arguments: list[str]) -> None:
    """Run the service that stores failure results for dead-lettered tasks, with these ``arguments``.

    Only one instance may run per host, so exit with `os.EX_TEMPFAIL` if another has the lock. Standard input
    closes when the worker exits.
    """
    lock = os.open(os.environ[_CONFIG], os.O_RDONLY)
    os.set_inheritable(lock, True)  # noqa: FBT003 - positional-only
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        sys.exit(os.EX_TEMPFAIL)
    if os.fork():
        return  # detach: the worker's children should be its pool only
    # A stopping worker may need the notifier until its last task has finished.
    for ignored in (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT):
        signal.signal(ignored, signal.SIG_IGN)
    # eventlet's sockets do not block, and the notifier takes a failed read for the worker's exit.
    os.set_blocking(0, True)
    if not select.select([0], [], [], _START_DELAY)[0]:
        os.execv(sys.executable, [sys.executable, "-P", "-m", _MODULE, *arguments])  # noqa: S606 - no shell


if __name__ == "__main__":
    main(sys.argv[1:])
