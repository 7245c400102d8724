"""Detects a closed pipe, as in `make cluster-status | head`."""

from __future__ import annotations

import select


def is_read(descriptor: int) -> bool:
    """Return whether ``descriptor`` still has a reader. It has none if it is a pipe whose reader exited."""
    poll = select.poll()
    poll.register(descriptor, 0)  # POLLERR is always reported
    return not poll.poll(0)
