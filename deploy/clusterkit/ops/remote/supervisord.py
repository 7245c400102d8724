"""A supervisord plugin that saves CPU time by copying the services' log output in batches.

By default, supervisord wakes up for nearly every log line and checks all of its programs each time. The
Ansible role `service` registers `pace` in supervisord's configuration. Lines wait in the kernel's pipe buffer
between batches, so no line is lost if the process that wrote it is killed.
"""

from __future__ import annotations

import time
from typing import Any, Final

#: Seconds to pause after a small read, so that more lines accumulate.
_PAUSE: Final = 0.01
#: After a read of this many bytes (half a pipe buffer, see pipe(7)), a pause could block the writer.
_MUCH: Final = 32_768


class Pace:
    """Patches supervisord's ``options`` to pause 10 ms after a small read, so that log lines accumulate."""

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
    """Enable batched log copying in ``supervisord``, and return the object that implements it.

    supervisord calls this function as an RPC interface factory, which is its only way to load a plugin.
    """
    return Pace(supervisord.options)
