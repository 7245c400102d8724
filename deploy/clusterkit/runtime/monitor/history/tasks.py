"""A task in the history, and how an event changes it. Times are Unix seconds on the sender's clock.

The events of one node arrive in order. Those of different nodes, and `task-sent`, arrive in any order.
"""

from __future__ import annotations

import contextlib
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final, TypedDict

from clusterkit.runtime.contract.failure_record import without_arguments
from clusterkit.runtime.contract.size_limits import LONGEST_TEXT

if TYPE_CHECKING:
    from collections.abc import Mapping

#: The states in which a task's message is in the broker.
IN_BROKER: Final = ("PENDING", "RETRY", "REQUEUED")
#: The stored state of a task that has left its queue without an event. Queries return it as uncertain.
GONE: Final = "GONE"
UNFINISHED: Final = (*IN_BROKER, "RECEIVED", "STARTED")
STATES: Final = {
    "task-sent": "PENDING",
    "task-received": "RECEIVED",
    "task-started": "STARTED",
    "task-succeeded": "SUCCESS",
    "task-failed": "FAILURE",
    "task-retried": "RETRY",
    "task-revoked": "REVOKED",
    "task-rejected": "REJECTED",
    "task-cancelled": "REQUEUED",
    "task-ignored": "IGNORED",
}
MAX_ATTEMPTS: Final = 20
#: Characters kept of a name or id, of a value (Celery cuts its own at 1,024), and of a traceback.
LONGEST_NAME: Final = 250
_LONGEST_VALUE: Final = 2_000
_LONGEST_TRACEBACK: Final = LONGEST_TEXT + 100  # workers have already cut out the middle, and marked that
#: The year 5138. `datetime` cannot show much later times.
_LATEST: Final = 1e11


class Attempt(TypedDict, total=False):
    """One delivery to a node. Only `node`, `state` and `retries` are always present."""

    node: str
    state: str
    retries: int
    release: str
    sent: float
    """Identifies the message: a retry or a replay has a new time, and a redelivery the same."""
    received: float
    started: float
    ended: float
    waited: float
    """Seconds from when the task was sent or due until it started."""
    runtime: float
    due: float
    """The time of the next attempt."""
    error: str
    detail: str
    dead: bool


@dataclass(slots=True)
class Task:
    """One task id. An unknown text is empty, and an unknown time is None."""

    id: str
    name: str = ""
    queue: str = ""
    state: str = "PENDING"
    """The last reported state: a value of `STATES`."""
    updated: float = 0.0
    """The time of the latest event."""
    sent: float | None = None
    resent: float = 0
    """When a trusted sender published a message that no node has received yet, or 0."""
    due: float | None = None
    expires: float | None = None
    node: str = ""
    args: str = ""
    kwargs: str = ""
    result: str = ""
    error: str = ""
    """The latest error, even if a later attempt succeeded."""
    traceback: str = ""
    root_id: str = ""
    """Empty if the task is its own root."""
    parent_id: str = ""
    attempts: list[Attempt] = field(default_factory=list)
    """Oldest first. The last attempt decides `state` and `node`."""
    uncertain: bool = False
    """Whether the unfinished task may have moved on during a gap, has expired or is `GONE`."""

    def apply(self, event: Mapping[str, Any], at: float) -> Attempt | None:
        """Merge an event of a type in `STATES`. Return the attempt that it concerns, if any."""
        state = STATES[event["type"]]
        if state == "PENDING":
            self._announce(event, at)
            return None
        if not self.attempts and not self.resent:
            self.updated = 0  # only a producer has given a time
        attempt = self._attempt(event, state)
        if state == "RECEIVED":
            attempt["received"] = at
            self._describe(event)
        elif state == "STARTED":
            attempt["started"] = at
            if self.sent:
                attempt["waited"] = round(max(at - max(self.sent, self.due or 0), 0), 4)
        else:
            attempt["ended"] = at
            self._end(attempt, event)
        attempt["state"] = _outcome(attempt, event, state)
        if len(self.attempts) > 1:
            self._sort_attempts()
        latest = self.attempts[-1]
        if self.resent <= latest.get("sent", self.resent):
            self.resent = 0
        self.state = "PENDING" if self.resent and latest["state"] != "RETRY" else latest["state"]
        if self.state == "REPLACED":  # the id now belongs to the last step of the replacement
            self.state = "PENDING"
        self.node = latest["node"]
        self.due = latest.get("due", self.due)
        self.updated = max(self.updated, at)
        return attempt

    def _announce(self, event: Mapping[str, Any], at: float) -> None:
        """Note a new message. Its announcement is late if a node has already received it, or a later one."""
        published = number(event.get("published")) or at
        if published > self.resent and all(
            published > each.get("sent", self.updated) for each in self.attempts
        ):
            self._describe(event)
            self.sent = self.resent = published
            self.updated = max(self.updated, at)
            if self.state != "RETRY":
                self.state = "PENDING"

    def _describe(self, event: Mapping[str, Any]) -> None:
        self.name = text(event.get("name"))
        self.queue = text(event.get("queue")) or self.queue
        self.args = text(event.get("args"), _LONGEST_VALUE)
        self.kwargs = text(event.get("kwargs"), _LONGEST_VALUE)
        self.sent = number(event.get("published")) or self.sent
        self.due = _time(event.get("eta"))
        self.expires = _time(event.get("expires"))
        if event.get("parent_id") != self.id:  # a task sends its own retry or replacement
            self.parent_id = text(event.get("parent_id"))
        self.root_id = "" if event.get("root_id") == self.id else text(event.get("root_id"))

    def _attempt(self, event: Mapping[str, Any], state: str) -> Attempt:
        node = "" if event.get("unsent") else text(event.get("hostname"))
        published = number(event.get("published"))
        if state != "RECEIVED":
            # A node can receive a retry before it reports the end of the previous attempt.
            for attempt in reversed(self.attempts):
                if attempt["node"] == node and published in {None, attempt.get("sent")}:
                    return attempt
        self.attempts.append(
            {"node": node, "state": state, "retries": int(number(event.get("retries")) or 0)}
        )
        if published:
            self.attempts[-1]["sent"] = published
        return self.attempts[-1]

    def _end(self, attempt: Attempt, event: Mapping[str, Any]) -> None:
        if "queue" in event:  # no node may have reported the arrival
            self._describe(event)
        self.name = self.name or text(event.get("name"))
        self.result = text(event.get("result"), _LONGEST_VALUE) or self.result
        runtime = number(event.get("runtime"))
        if runtime is not None:
            attempt["runtime"] = round(runtime, 6)
        elif "started" in attempt:
            attempt.setdefault("runtime", round(max(attempt["ended"] - attempt["started"], 0), 6))
        if event.get("exception"):
            self.error = without_arguments(text(event["exception"], _LONGEST_VALUE))
            traceback = without_arguments(text(event.get("traceback"), _LONGEST_TRACEBACK))
            self.traceback = traceback or self.traceback
            attempt["error"] = self.error[:LONGEST_NAME]
        if event.get("detail"):
            attempt["detail"] = text(event["detail"], _LONGEST_VALUE)
        if event.get("dead") or (event["type"] == "task-rejected" and not event.get("requeue")):
            attempt["dead"] = True
        if due := number(event.get("due")):
            attempt["due"] = due

    def _sort_attempts(self) -> None:
        self.attempts.sort(key=lambda each: each.get("received") or each.get("started") or each["ended"])
        # Clocks differ, so a retry can seem older than its cause. A replay counts its retries from 0 again.
        while self.attempts[-1]["state"] == "RETRY":
            retries = self.attempts[-1]["retries"]
            causes = [each for each in self.attempts if each["retries"] == retries]
            effects = [each for each in self.attempts if each["retries"] == retries + 1]
            if len(effects) < len(causes):
                break
            self.attempts.remove(effects[-1])
            self.attempts.append(effects[-1])
        del self.attempts[:-MAX_ATTEMPTS]


def _outcome(attempt: Attempt, event: Mapping[str, Any], state: str) -> str:
    """Return the state of ``attempt`` after ``event``, whose type stands for ``state``."""
    if event.get("requeue"):
        return "REQUEUED"
    if event.get("replaced"):
        return "REPLACED"
    if state == "REJECTED" and attempt["state"] == "FAILURE":
        return "FAILURE"
    return state


def text(value: object, longest: int = LONGEST_NAME) -> str:
    """Return the start of a string as valid Unicode, or "" for any other value."""
    if not isinstance(value, str):
        return ""
    return value[:longest] if value.isascii() else value[:longest].encode(errors="replace").decode()


def number(value: object) -> float | None:
    """Return ``value`` if it is a plausible time, duration or count, and otherwise None."""
    return value if isinstance(value, (float, int)) and 0 <= value < _LATEST else None


def _time(value: object) -> float | None:
    if isinstance(value, str):
        with contextlib.suppress(ValueError, OverflowError):
            moment = datetime.fromisoformat(value)
            value = moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()
    return number(value)
