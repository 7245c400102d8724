"""Detects a closed pipe, as in `clusterkit cluster status | head`."""

from __future__ import annotations

import select


def is_read(descriptor: int) -> bool:
    """Return False if ``descriptor`` is a pipe whose reading end is closed, and True otherwise."""
    poll = select.poll()
    poll.register(descriptor, 0)  # POLLERR is always reported
    return not poll.poll(0)
