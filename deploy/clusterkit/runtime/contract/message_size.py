"""Refuses a message that the broker would refuse."""

from __future__ import annotations

from typing import Any

from clusterkit.runtime import errors


def check(body: str | bytes, task: Any, limit: int) -> None:
    """Raise `MessageTooLargeError` if the message ``body`` of ``task`` exceeds ``limit`` bytes."""
    if len(body) * 4 <= limit:  # a character has four bytes at most
        return
    size = len(body.encode()) if isinstance(body, str) else len(body)
    if size > limit:
        raise errors.MessageTooLargeError(
            f"the message for {task or 'workers'} has {size:,} bytes; the limit is {limit:,}",
            next_step="put the data in shared storage, and pass its location to the task",
        )
