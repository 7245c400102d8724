"""Keeps one dead-letter notifier (`clusterkit.runtime.services.deadletter_notifier`) running on each host.

The notifier stores a failure result for each dead-lettered task. Each worker starts this module as a child
process that exits with the worker. The child that gets a host-wide lock becomes the notifier, and the other
children wait for the lock. A separate process keeps the notifier's blocking calls and errors away from the
worker.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import select
import signal
import socket
import sys
import time

# Importing `typing` and `subprocess` here would add 1.5 MiB to each waiting child.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Final

#: The variable with the path of the cluster file, which serves as the lock.
_CONFIG: Final = "CLUSTERKIT_CONFIG"
_NAME: Final = "the dead-letter notifier"
_MODULE: Final = "clusterkit.runtime.services.deadletter_notifier"
#: Seconds between attempts to get the lock.
_POLL_INTERVAL: Final = 1.0
#: Minimum seconds between starts, so that a crash loop does not occupy a core.
_RESTART_DELAY: Final = 30.0


class Notifier:
    """Starts and restarts a worker's dead-letter notifier process, which reports dead-lettered tasks."""

    def __init__(self, node: str, settings: dict[str, float]) -> None:
        import json  # noqa: PLC0415 - only the worker needs it

        self._arguments = node, json.dumps(settings)
        self._socket: socket.socket | None = None
        self._started_at = -_RESTART_DELAY

    def start(self) -> None:
        """Start the process that stores a failure result for each dead-lettered task.

        Do nothing if that process is running, if it was started in the last 30 seconds, or if the worker is
        not configured for a cluster. A process that exits in its first 30 seconds counts as a failed
        safeguard, until a later one has run for that long.
        """
        from clusterkit.runtime._util import safeguards  # noqa: PLC0415 - only the worker can import it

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
                self._launch()
            except OSError as error:
                safeguards.report(_NAME, f"cannot start its process: {error}")

    def _launch(self) -> None:
        if not self._socket:
            # Pool processes must not keep the socket open: EOF signals that the main process has exited.
            os.register_at_fork(after_in_child=self._close)
        import subprocess  # noqa: PLC0415 - only the worker needs it

        self._started_at = time.monotonic()
        self._socket, theirs = socket.socketpair()
        self._socket.settimeout(0)
        with theirs:
            command = [sys.executable, "-I", "-S", __file__, *self._arguments]
            subprocess.run(command, stdin=theirs.fileno(), stdout=subprocess.DEVNULL, check=False)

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


def main(arguments: list[str]) -> None:
    """Run the service that stores failure results for dead-lettered tasks, with these ``arguments``.

    Only one instance may run per host, so wait for a file lock first. Stop waiting if standard input closes,
    which means that the worker has exited.
    """
    if os.fork():
        return  # detach: the worker's children should be its pool only
    # A stopping worker may need the notifier until its last task has finished.
    for ignored in (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT):
        signal.signal(ignored, signal.SIG_IGN)
    # eventlet's sockets do not block, and the notifier takes a failed read for the worker's exit.
    os.set_blocking(0, True)
    lock = os.open(os.environ[_CONFIG], os.O_RDONLY)
    os.set_inheritable(lock, True)  # noqa: FBT003 - positional-only
    # Wait first, so that importing Celery does not take a core from the worker's first tasks.
    while not select.select([0], [], [], _POLL_INTERVAL)[0]:
        with contextlib.suppress(BlockingIOError):
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            os.execv(sys.executable, [sys.executable, "-P", "-m", _MODULE, *arguments])  # noqa: S606 - no shell


if __name__ == "__main__":
    main(sys.argv[1:])
