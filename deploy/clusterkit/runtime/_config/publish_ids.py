"""Distinguishes messages that were sent with the same task id.

Callers may reuse a task id, so a stored success does not prove that a given message has run. Every message
that clusterkit sends has its publish time in a header (``SENT``), and the worker copies that time into the
result. Messages from other producers lack the header, so they cannot be matched to a result.

The functions take a request (``Context`` or message headers) and a stored result: anything with ``get``.
"""

from __future__ import annotations

from typing import Any, Final

from celery import states

from clusterkit.runtime._config.counters import SENT

#: Header of a retry: ``SENT`` of the call's first message. It relates the retries of one call to each other
#: without comparing the clocks of the producer and the worker.
FIRST_SENT: Final = "clusterkit-first-sent"


def marks(request: Any) -> dict[str, float]:
    """Return the publish-time headers of ``request``. A result stores them to identify the task's message."""
    return {name: value for name in (SENT, FIRST_SENT) if (value := request.get(name)) is not None}


def called_at(request: Any) -> float | None:
    """Return when the task was first sent, before any retry, in seconds since the epoch; None if unknown."""
    first: float | None = request.get(FIRST_SENT) or request.get(SENT)
    return first


def succeeded(request: Any, result: Any) -> bool:
    """Return whether ``result`` is a SUCCESS that came from the message of ``request``.

    A SUCCESS from another message with the same task id does not count.
    """
    sent = request.get(SENT)
    return sent is not None and result.get(SENT) == sent and result.get("status") == states.SUCCESS


def supersedes(request: Any, result: Any) -> bool:
    """Return whether ``request`` reuses a task id and was sent after the call that stored ``result``."""
    new, old = called_at(request), called_at(result)
    return new is not None and old is not None and new > old
