"""Helpers for a measured process: wait for the start of the measurement, and publish from threads."""

from __future__ import annotations

import sys
import threading
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

#: Threads that publish at once, as those of a web server do.
THREADS: Final = 8


def wait() -> None:
    """Print "ready", and wait for the line that starts the measurement."""
    print("ready", flush=True)  # noqa: T201 - a word to the process that measures
    sys.stdin.readline()


def in_threads(act: Callable[[Any], Any], arguments: Sequence[Any]) -> None:
    """Call ``act`` with each of ``arguments``, in eight threads that have as many each."""

    def some(first: int) -> None:
        for each in arguments[first::THREADS]:
            act(each)

    threads = [threading.Thread(target=some, args=(first,)) for first in range(THREADS)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
