"""Runs supervisord so that it reads the services' output in larger pieces.

supervisord wakes up for each line, and then examines every service. That takes longer than logging the line
did. Here it pauses after a read, so that the next lines collect in the pipe. A buffer in the service would
lose them in a crash, and a service that wrote to its file itself would prevent the file's rotation.
"""

from __future__ import annotations

import time
from typing import Any, Final

from supervisor import poller, states, supervisord
from supervisor.options import ServerOptions

#: Seconds.
_PAUSE: Final = 0.005
#: After a read of this many bytes there are no pauses for `_FLOOD_SECONDS`: a pipe holds 64 KiB (pipe(7)),
#: and a full one blocks its service.
_NEARLY_FULL, _FLOOD_SECONDS = 48 * 1_024, 1.0


class _Poller(poller.Poller):
    has_read = False
    flooded_until = 0.0

    def poll(self, timeout: float) -> Any:
        if self.has_read and time.monotonic() > self.flooded_until:
            time.sleep(_PAUSE)
        self.has_read = False
        return super().poll(timeout)


class PacedOptions(ServerOptions):
    """supervisord's options, which also make its system calls."""

    def __init__(self) -> None:
        super().__init__()
        self.poller = _Poller(self)

    def readfd(self, fd: int) -> bytes:
        """Return the output that waits in a service's pipe."""
        data: bytes = super().readfd(fd)
        self.poller.has_read = True
        if len(data) >= _NEARLY_FULL:
            self.poller.flooded_until = time.monotonic() + _FLOOD_SECONDS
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
