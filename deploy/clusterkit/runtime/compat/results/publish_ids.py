"""Distinguishes messages that were sent with the same task id.

Callers may reuse a task id, so a stored success does not prove that a given message has run. Every message
that clusterkit sends has its publish time in a header (``SENT``), and the worker copies that time into the
result. Messages from other producers lack the header, so they cannot be matched to a result.

In this module, ``request`` is a Celery ``Context`` or a dict of message headers, and ``result`` is the task's
record in the result backend.
"""

from __future__ import annotations

import time
from typing import Any

from celery import states

from clusterkit.runtime.contract.headers import FIRST_SENT, ORIGIN, SENT


def marks(request: Any) -> dict[str, float]:
    """Return the headers of ``request`` that say when this message and the task's first attempt were sent.

    The worker copies them into the task's result, to record which message produced the result.
    """
    return {name: value for name in (SENT, FIRST_SENT) if (value := request.get(name)) is not None}


def publish_time(headers: Any) -> float:
    """Return `SENT` for a message that carries ``headers``, in seconds since the epoch.

    A retry or a replay carries the previous message's time, and gets a later one even if the clocks differ.
    """
    previous = headers.get(SENT)
    return max(time.time(), previous + 0.001) if isinstance(previous, float) else time.time()


def earlier_deliveries(request: Any) -> int:
    """Return how often the broker has delivered the message of ``request`` before."""
    if not (request.get("delivery_info") or {}).get("redelivered"):
        return 0  # the headers may have been copied from another message
    # From RabbitMQ 4.3, only the second header counts every delivery.
    return max(int(request.get(name) or 0) for name in ("x-delivery-count", "x-acquired-count"))


def called_at(request: Any) -> float | None:
    """Return when the task was first sent, before any retry, in seconds since the epoch; None if unknown."""
    first: float | None = request.get(FIRST_SENT) or request.get(SENT)
    return first


def origin(request: Any) -> float:
    """Return when the task was first sent, before any retry or replay; 0 if unknown."""
    return float(request[ORIGIN] or 0 if ORIGIN in request else called_at(request) or 0)


def succeeded(request: Any, result: Any) -> bool:
    """Return whether the stored ``result`` proves that the message of ``request`` already ran successfully.

    Task ids can be reused, so the send time recorded in the result must match the message's send time.
    """
    sent = request.get(SENT)
    return sent is not None and result.get(SENT) == sent and result.get("status") == states.SUCCESS


def supersedes(request: Any, result: Any) -> bool:
    """Return whether ``request`` is a newer call than the call that stored ``result`` under its task id.

    A retry is not a newer call, nor is a second copy of a successful step from the same parent task. Return
    False if the send time of either call is unknown.
    """
    parent = request.get("parent_id")
    if parent and parent == result.get("parent_id") and result.get("status") == states.SUCCESS:
        return False
    new, old = called_at(request), called_at(result)
    return new is not None and old is not None and new > old
