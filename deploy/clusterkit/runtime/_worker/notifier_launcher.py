"""Keep one dead-letter notifier running on each host (`clusterkit.runtime.services.deadletter_notifier`).

Each worker node starts one beside its main process. The first takes a lock of the host and gets to work; the
others wait for the lock, which costs next to nothing, for until then they are this file and standard modules
alone. Each ends with the main process it belongs to. It is a process of its own because telling means to wait
for the result store and the broker, which a main process must not, and no message harms a worker there.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import select
import signal
import socket
import subprocess
import sys
import time
from typing import Final

#: Names the cluster's file, whose lock it is (`clusterkit.runtime._config.cluster_file`).
_CONFIG: Final = "CLUSTERKIT_CONFIG"
#: What the process becomes when it has the lock.
_WORK: Final = "clusterkit.runtime.services.deadletter_notifier"
#: Seconds between two tries to get the lock.
_LOOK: Final = 1.0
#: Seconds from one start to the next: one that cannot work at all must not keep a core busy with trying.
_PAUSE: Final = 30.0


class Notifier:
    """What a main process knows of its own."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._socket: socket.socket | None = None
        self._began = -_PAUSE

    def start(self) -> None:
        """Start it, unless it is there, or was a moment ago; without a cluster there is none."""
        if not os.environ.get(_CONFIG) or self._is_there() or time.monotonic() - self._began < _PAUSE:
            return
        if not self._socket:
            # A pool's process must not hold the socket open: its end tells that the main process is gone.
            os.register_at_fork(after_in_child=self._close)
        self._began = time.monotonic()
        self._socket, theirs = socket.socketpair()
        self._socket.settimeout(0)
        with theirs:
            command = [sys.executable, "-I", "-S", __file__, self._node]
            subprocess.run(command, stdin=theirs.fileno(), stdout=subprocess.DEVNULL, check=False)

    def _is_there(self) -> bool:
        if not self._socket:
            return False
        try:
            return bool(self._socket.recv(1))
        except BlockingIOError:  # it says nothing, and has not ended
            return True
        except OSError:
            return False

    def _close(self) -> None:
        if self._socket:
            self._socket.close()


def main(node: str) -> None:
    """Wait for the host's lock, then get to work; end with the main process, whose socket is stdin."""
    if os.fork():
        return  # no child of the main process, whose children are its pool
    # Who stops the service stops the main process, which may need it until its last task has ended.
    for ignored in (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT):
        signal.signal(ignored, signal.SIG_IGN)
    lock = os.open(os.environ[_CONFIG], os.O_RDONLY)
    while True:
        with contextlib.suppress(BlockingIOError):
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            break
        if select.select([0], [], [], _LOOK)[0]:
            return
    os.set_inheritable(lock, True)  # noqa: FBT003 - by place alone
    os.execv(sys.executable, [sys.executable, "-P", "-m", _WORK, node])  # noqa: S606 - no shell is wanted


if __name__ == "__main__":
    main(sys.argv[1])
