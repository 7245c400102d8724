"""Ends a task's soft time limit when its function ends.

Prefork raises ``SoftTimeLimitExceeded`` from a signal handler, wherever the pool process is. In Celery 5.7,
that includes storing the outcome and sending the next steps. A finished task then fails, an error callback is
lost, or a chord runs both its body and its error callback. The hard time limit still covers those steps.
"""

from __future__ import annotations

import functools
import signal
import types
from typing import Any, Final

from billiard.pool import SIG_SOFT_TIMEOUT, soft_timeout_sighandler

#: A pool process runs one task at a time. In any other process, nothing reads this.
_limit: Final = types.SimpleNamespace(applies=False)


def start() -> None:
    """Enable the soft time limit for the task that is about to run."""
    _handle_signal()
    _limit.applies = True


def end() -> None:
    """Ignore the soft time limit of the running task from now on."""
    _limit.applies = False


@functools.cache  # at the first task, because billiard sets its handler after `worker_process_init`
def _handle_signal() -> None:
    if signal.getsignal(SIG_SOFT_TIMEOUT) is soft_timeout_sighandler:
        signal.signal(SIG_SOFT_TIMEOUT, _on_signal)


def _on_signal(*args: Any) -> None:
    if _limit.applies:
        soft_timeout_sighandler(*args)
