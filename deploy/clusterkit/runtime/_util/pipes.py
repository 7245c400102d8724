"""What a command prints may be read in part: `make cluster-status | head`."""

from __future__ import annotations

import select


def is_read(descriptor: int) -> bool:
    """Return whether somebody reads what is written there; False for a pipe whose reader has ended."""
    poll = select.poll()
    poll.register(descriptor, 0)  # errors are told all the same
    return not poll.poll(0)
