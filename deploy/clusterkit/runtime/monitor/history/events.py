"""Parses Celery's events. Any field may be missing or have a wrong type. Times are Unix seconds."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Final, NamedTuple

from clusterkit.runtime.contract import actions
from clusterkit.runtime.contract.attempts import (
    LONGEST_VALUE,
    Attempt,
    Link,
    State,
    number,
    parsed_links,
    text,
)
from clusterkit.runtime.contract.failure_record import without_arguments
from clusterkit.runtime.contract.size_limits import LONGEST_TEXT
from clusterkit.runtime.masking import masker

_LONGEST_TRACEBACK: Final = LONGEST_TEXT + 100  # workers have already cut out the middle, and marked that


class Call(NamedTuple):
    """What the headers of a task's message say. An unknown text is empty, and an unknown time is None."""

    name: str
    queue: str
    args: str
    kwargs: str
    sent: float | None
    due: float | None
    expires: float | None
    parent_id: str
    root_id: str


class Sent(NamedTuple):
    """A sender has published a message."""

    task_id: str
    at: float
    call: Call
    links: tuple[Link, ...] = ()
    """Only the group or chord of which the task is a member."""


class Delivery(NamedTuple):
    """A node has received, started or ended an attempt."""

    task_id: str
    at: float
    call: Call | None
    attempt: Attempt
    name: str
    result: str
    traceback: str
    is_unsent: bool
    """Whether this is a later step of a failed workflow, for which there was no message."""
    revoke: str = ""
    """Why a revoked task has ended: `revoked`, `terminated` or `expired`."""


class Acted(NamedTuple):
    """An operator's action has concerned these tasks."""

    act: actions.Act
    task_ids: list[str]


class NodeEvent(NamedTuple):
    """A node has connected (`worker-online`), sent a heartbeat, or disconnected (`worker-offline`)."""

    kind: str
    at: float
    node: str
    release: str


def parse(
    event: Mapping[str, object], now: float, *, arguments: bool = True
) -> Sent | Delivery | Acted | NodeEvent | None:
    """Return ``event``, or None if it adds nothing. Without ``arguments``, drop those, results and logs."""
    kind = text(event.get("type"))
    at = number(event.get("timestamp")) or now
    longest = LONGEST_VALUE if arguments else 0
    if kind.startswith("worker-"):
        return NodeEvent(kind, at, text(event.get("hostname")), text(event.get("release")))
    if kind == actions.EVENT and isinstance(ids := event.get("uuids"), list):
        action, verb, who, outcome = (text(event.get(name)) for name in ("action", "verb", "who", "outcome"))
        return Acted(actions.Act(action, verb, who, at, outcome), list(filter(None, map(text, ids))))
    task_id = text(event.get("uuid"))
    if task_id and kind == "task-sent":
        return Sent(task_id, at, _call(event, longest), parsed_links([event.get("member")]))
    attempt = Attempt.from_event(event, at)
    if not task_id or not attempt:
        return None
    # An outcome repeats the call if no node may have reported the arrival.
    call = _call(event, longest) if kind == "task-received" or "queue" in event else None
    traceback = text(event.get("traceback"), _LONGEST_TRACEBACK)
    # Stock Celery masks nothing, and a producer may have an older list of keys.
    attempt.error = attempt.error and masker.masked(attempt.error)
    if not arguments:
        attempt.log = ""
    return Delivery(
        task_id,
        at,
        call,
        attempt,
        text(event.get("name")),
        masker.masked(text(event.get("result"), longest)),
        traceback and masker.masked(without_arguments(traceback)),
        bool(event.get("unsent")),
        _revoke(event) if attempt.state is State.REVOKED else "",
    )


def _revoke(event: Mapping[str, object]) -> str:
    return next((reason for reason in ("expired", "terminated") if event.get(reason)), "revoked")


def _call(event: Mapping[str, object], longest: int) -> Call:
    return Call(
        text(event.get("name")),
        text(event.get("queue")),
        masker.masked(text(event.get("args"), longest)),
        masker.masked(text(event.get("kwargs"), longest)),
        number(event.get("published")),
        seconds(event.get("eta")),
        seconds(event.get("expires")),
        text(event.get("parent_id")),
        text(event.get("root_id")),
    )


def seconds(value: object) -> float | None:
    """Return a Unix time or a time in ISO 8601 as Unix seconds, or None for any other value."""
    if isinstance(value, str):
        with contextlib.suppress(ValueError, OverflowError):
            moment = datetime.fromisoformat(value)
            value = moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()
    return number(value)
