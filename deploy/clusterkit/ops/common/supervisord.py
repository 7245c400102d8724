"""Runs supervisord so that it reads the services' output in larger pieces.

supervisord wakes up for each line, and then examines every service. That takes longer than logging the line
did. Here it pauses after a read, so that the next lines collect in the pipe. A buffer in the service would
lose them in a crash, and a service that wrote to its file itself would prevent the file's rotation.
"""

import contextlib
import fcntl
import os
import time
from typing import Any, Final

from supervisor import poller, states, supervisord
from supervisor.options import ServerOptions

#: Seconds.
_PAUSE: Final = 0.005
#: Bytes. A pipe holds 64 KiB, and an unprivileged process can enlarge it to this size (pipe(7)).
_LARGE_PIPE: Final = 2**20


class _Poller(poller.Poller):
    has_read = is_flooded = False

    def poll(self, timeout: float) -> Any:
        if self.has_read and not self.is_flooded:
            time.sleep(_PAUSE)
        self.has_read = self.is_flooded = False
        return super().poll(timeout)


class PacedOptions(ServerOptions):
    """supervisord's options, which also make its system calls."""

    def __init__(self) -> None:
        super().__init__()
        self.poller = _Poller(self)

    def readfd(self, fd: int) -> bytes:
        """Return all output in a service's pipe. supervisord reads only once after a service's exit."""
        try:
            capacity = fcntl.fcntl(fd, fcntl.F_GETPIPE_SZ)
            data = os.read(fd, capacity)
        except OSError:
            return b""
        self.poller.has_read = True
        if len(data) >= capacity // 2:  # a full pipe blocks its service
            self.poller.is_flooded = True
            # Only for a busy service, because the memory of a user's pipes is limited.
            with contextlib.suppress(OSError):
                fcntl.fcntl(fd, fcntl.F_SETPIPE_SZ, _LARGE_PIPE)
        return data


def main() -> None:
    """Run supervisord with this process's arguments, and again after each `supervisorctl reload`."""
    is_first = True
    while True:
        options = PacedOptions()
        options.realize(doc=supervisord.__doc__)
        options.first, options.test, is_first = is_first, False, False
        supervisord.go(options)
        options.close_httpservers()
        options.close_logger()
        if options.mood < states.SupervisorStates.RESTARTING:
            return


if __name__ == "__main__":
    main()
