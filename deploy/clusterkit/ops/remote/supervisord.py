"""What runs inside a cluster's supervisord: it copies the lines of a busy log many at a time.

Left alone it wakes up for nearly each line, and goes through all of its programs then. The role `service`
names `pace` in its configuration. A line waits in the kernel's pipe meanwhile, so none is lost when its
process is killed.
"""

from __future__ import annotations

import time
from typing import Any, Final

#: Seconds for which lines gather after some were copied.
_PAUSE: Final = 0.01
#: Bytes from which the next are read at once, or their writer would have to wait: half of a pipe (pipe(7)).
_MUCH: Final = 32_768


class Pace:
    """Stands between supervisord, whose ``options`` these are, and its calls to wait and to read."""

    def __init__(self, options: Any) -> None:
        self._poll, self._read = options.poller.poll, options.readfd
        #: Bytes of the longest read since the last wait.
        self._most = 0
        options.poller.poll, options.readfd = self._poll_later, self._read_counted

    def _read_counted(self, pipe: int) -> bytes:
        data: bytes = self._read(pipe)
        self._most = max(self._most, len(data))
        return data

    def _poll_later(self, timeout: float) -> Any:
        if 0 < self._most < _MUCH:
            time.sleep(_PAUSE)
        self._most = 0
        return self._poll(timeout)


def pace(supervisord: Any) -> Pace:
    """Return an RPC interface without methods: making one is supervisord's only way to call others' code."""
    return Pace(supervisord.options)
