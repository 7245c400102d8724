"""A program that a gevent worker starts is not, for a moment, a second worker.

gevent 26.9 starts a program with ``os.fork``, so the child calls what libraries gave to
``os.register_at_fork``. If one of these waits, as OpenTelemetry 1.46 does for a new thread, all greenlets go
on in the child, too: tasks run there, and what the broker sends is read there and never reaches the worker.
"""

from __future__ import annotations

import functools
import os
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable


def isolate() -> None:
    """Let no other greenlet run in the children of `subprocess`; a second time changes nothing."""
    from gevent import getcurrent, subprocess  # noqa: PLC0415 - not every worker has it

    fork: Callable[[], int] = getattr(subprocess.fork, "__wrapped__", subprocess.fork)

    @functools.wraps(fork)
    def alone() -> int:
        # gevent calls this before the greenlet lets others run.
        getcurrent().switch_out = functools.partial(_refuse_in_child, os.getpid())
        try:
            return fork()
        finally:
            del getcurrent().switch_out

    subprocess.fork = alone


def _refuse_in_child(parent: int) -> None:
    if os.getpid() != parent:
        # Python would print it, and go on. It is no news: the child is about to become another program.
        sys.unraisablehook = lambda _: None
        raise RuntimeError("a child that is to become another program waits for nothing")
