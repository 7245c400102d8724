"""Keeps a forked child from inheriting a lock that a background thread holds, such as one of OpenSSL."""

from __future__ import annotations

import contextlib
import os
from typing import Any, Final

#: Seconds that a fork waits for the thread. A thread that takes longer is waiting for the network.
_WAIT: Final = 0.1


def wait_for(working: Any) -> None:
    """Make each fork of this process wait for the ``RLock`` that a thread holds while it is ``working``."""

    def resume() -> None:
        with contextlib.suppress(RuntimeError):  # the wait timed out
            working.release()

    os.register_at_fork(before=lambda: working.acquire(timeout=_WAIT), after_in_parent=resume)
