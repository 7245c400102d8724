"""The states of a task, and the record of one delivery of its message.

An `Attempt` travels in the field `attempt` of one of Celery's own task events, so other consumers get the
events that they know. Exactly one event of a delivery has its outcome. Times are Unix seconds on the node's
clock. Events of stock Celery have no such field, and give an `Attempt` with fewer values.

A separate event would add a third to the events of a short task, and a report from the task's own process
would miss a killed process. An attempt lists the later steps of its workflow, because no event names a step
that is not sent yet.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from enum import StrEnum
from itertools import islice
from typing import Any, Final, Literal, NamedTuple, Self

from clusterkit.runtime.contract import formats
from clusterkit.runtime.contract.failure_record import without_arguments

#: The event's field. It is None in a further event about an attempt that another event reports.
FIELD: Final = "attempt"
#: Raise it if a value changes its meaning. A reader then falls back on the event's ordinary fields.
VERSION: Final = formats.EVENTS.version
#: Characters kept of a name or an id, and of an error or its detail.
LONGEST_NAME, LONGEST_VALUE = 250, 2_000
#: Bytes kept of what an attempt logged.
LONGEST_LOG: Final = 4_096
#: The steps of a workflow that an attempt lists after its own task and group.
MAX_STEPS: Final = 10
#: The year 5138. `datetime` cannot show much later times.
_LATEST: Final = 1e11


class State(StrEnum):
    """The state of a task or of an attempt. The names that Celery also has mean the same."""

    PENDING = "PENDING"
    RECEIVED = "RECEIVED"
    STARTED = "STARTED"
    SUCCESS = "SUCCESS"
    FAILURE = "FAILURE"
    REVOKED = "REVOKED"
    IGNORED = "IGNORED"
    """The task raised `Ignore`. It may have stored a final state itself."""
    RETRY = "RETRY"
    REQUEUED = "REQUEUED"
    DEFERRED = "DEFERRED"
    """The node has postponed the message: for a key, a rate limit or a node of another release."""
    REPLACED = "REPLACED"
    """The task called `replace`. Its id now belongs to the last step of the replacement."""
    INTERRUPTED = "INTERRUPTED"
    """The node stopped without reporting an outcome. Only a monitor concludes this."""
    REVOKING = "REVOKING"
    """The task was revoked just now, and a node may yet report that it runs. No attempt has this state."""
    UNKNOWN = "UNKNOWN"


#: The states that pages and commands show under another word than Celery's, which JSON keeps.
_WORDS: Final[dict[str, str]] = {
    State.PENDING: "WAITING",
    State.STARTED: "RUNNING",
    State.RETRY: "RETRYING",
    State.SUCCESS: "SUCCEEDED",
    State.FAILURE: "FAILED",
}
#: The outcomes after which the task does not run again by itself, and those after which it does.
FINAL: Final = frozenset({State.SUCCESS, State.FAILURE, State.REVOKED, State.IGNORED})
RETURNING: Final = frozenset({State.RETRY, State.REQUEUED, State.DEFERRED, State.REPLACED})
#: The type of a node's event -> the state that it reports, unless its fields say more.
EVENTS: Final = {
    "task-received": State.RECEIVED,
    "task-started": State.STARTED,
    "task-succeeded": State.SUCCESS,
    "task-failed": State.FAILURE,
    "task-rejected": State.FAILURE,
    "task-retried": State.RETRY,
    "task-revoked": State.REVOKED,
    "task-cancelled": State.REQUEUED,
    "task-ignored": State.IGNORED,
}
_STATES: Final = {state.value: state for state in State}


class Link(NamedTuple):
    """A step of a workflow. It follows the link before it, and the first link follows the attempt's task."""

    kind: Literal["task", "group", "chord"]
    """A "chord" is a chord's header. A group that is a chord's body has the same id as that header."""
    id: str
    name: str = ""
    """The name of a task."""
    size: int = 0
    """The number of members of a group or chord, or 0 if the message does not say."""
    position: int | None = None
    """If set, this group or chord does not follow the task before it, but has it as this member, from 0."""


@dataclass(slots=True)
class Attempt:
    """One delivery of a message to a node. An unknown text is empty, and an unknown number is None."""

    state: State
    node: str = ""
    """Empty if the broker dead-lettered the message by itself."""
    release: str = ""
    retries: int = 0
    redelivered: bool = False
    """Whether the broker had delivered this message before, as it does after a crash."""
    sent: float | None = None
    """Identifies the message: a retry or a replay has a new time, and a redelivery the same."""
    received: float | None = None
    started: float | None = None
    ended: float | None = None
    waited: float | None = None
    """Seconds from when the task was sent or due until it started."""
    runtime: float | None = None
    cpu: float | None = None
    """Seconds of CPU time. None on a pool whose tasks share a thread, and if the process was killed."""
    memory: int | None = None
    """Bytes by which the task raised its process's peak resident memory. None if tasks share the process."""
    due: float | None = None
    """The time of the next attempt."""
    error: str = ""
    """The ``repr`` of the exception; for a retry, of its cause."""
    detail: str = ""
    """What no traceback shows: the stack at a hard time limit, how a process died, why it was deferred."""
    dead: bool = False
    """Whether the message became a dead letter. The state is then FAILURE, or REVOKED if it had expired."""
    discarded: bool = False
    """Whether the message of a failure was not kept, so that it cannot be retried."""
    log: str = ""
    """The end of what the task logged or printed, if it failed, was retried or was requeued."""
    log_lost: bool = False
    """Whether its process was killed or died before it could pass on the `log`."""
    links: tuple[Link, ...] = ()

    def to_event(self) -> dict[str, Any]:
        """Return the fields to add to the event that reports this attempt."""
        own: dict[str, Any] = {"version": VERSION, "state": self.state.value, "node": self.node}
        for name in _OPTIONAL:
            if value := getattr(self, name):
                own[name] = value
        for name in _NUMBERS:
            if (value := getattr(self, name)) is not None:
                own[name] = round(value, 6)
        if self.links:
            own["links"] = [list(link) for link in self.links]
        # Flower's API and other consumers of events see only the event's own fields.
        fields: dict[str, Any] = {FIELD: own, "published": self.sent}
        if self.state is not State.SUCCESS and self.state is not State.RECEIVED:
            is_requeued = self.state in {State.REQUEUED, State.DEFERRED}
            shared = {"due": self.due, "detail": self.detail, "dead": self.dead, "requeue": is_requeued}
            shared["replaced"] = self.state is State.REPLACED
            fields |= {name: value for name, value in shared.items() if value}
        return fields

    @classmethod
    def from_event(cls, event: Mapping[str, Any], at: float) -> Self | None:
        """Return what an event of the time ``at`` says about an attempt, or None. Drop invalid values.

        `task-received` and `task-started` give an attempt that has not ended. Stock Celery may report an
        end twice: `task-rejected` and `task-failed`, in either order.
        """
        state, own = EVENTS.get(text(event.get("type"))), event.get(FIELD, {})
        if state is None or own is None:
            return None
        if not isinstance(own, dict) or own.get("version") != VERSION:
            own = _implied(event, state)
        state = _STATES.get(text(own.get("state")), state)
        get = {**event, **own}.get
        attempt = cls(
            state,
            node=text(get("node")),
            release=text(get("release")),
            retries=int(number(get("retries")) or 0),
            redelivered=get("redelivered") is True,
            sent=number(get("published")),
            started=number(get("started")),
            waited=number(get("waited")),
            links=parsed_links(own["links"]) if "links" in own else (),
        )
        if state is State.RECEIVED:
            attempt.received = at
        elif state is State.STARTED:
            attempt.started = attempt.started or at
        else:
            attempt.ended, attempt.due = at, number(get("due"))
            attempt.runtime, attempt.cpu = number(get("runtime")), number(get("cpu"))
            memory = get("memory")
            attempt.memory = memory if isinstance(memory, int) and 0 <= memory < 2**63 else None
            if error := text(get("error"), LONGEST_VALUE):
                attempt.error = without_arguments(error)
            attempt.detail = text(get("detail"), 2 * LONGEST_VALUE)
            attempt.dead, attempt.discarded = get("dead") is True, get("discarded") is True
            if "log" in own or "log_lost" in own:
                attempt.log, attempt.log_lost = text(get("log"), LONGEST_LOG), get("log_lost") is True
        return attempt


_OPTIONAL: Final = ("release", "retries", "redelivered", "error", "discarded", "log", "log_lost")
_NUMBERS: Final = ("started", "waited", "runtime", "cpu", "memory")


def _implied(event: Mapping[str, Any], state: State) -> dict[str, Any]:
    """Return the values of the field `attempt` for an event that lacks it."""
    own = {"node": "" if event.get("unsent") else event.get("hostname"), "error": event.get("exception")}
    if event.get("requeue"):
        state = State.DEFERRED if text(event.get("detail")).startswith("Deferred: ") else State.REQUEUED
    elif event.get("replaced"):
        state = State.REPLACED
    elif event["type"] == "task-rejected":
        own["dead"] = True
    return own | {"state": state}


def word(state: str) -> str:
    """Return the word under which ``state`` is shown, which is also the name of its view."""
    return _WORDS.get(state, state)


def text(value: object, longest: int = LONGEST_NAME) -> str:
    """Return the start of a string as valid Unicode, or "" for any other value."""
    if not isinstance(value, str):
        return ""
    return value[:longest] if value.isascii() else value[:longest].encode(errors="replace").decode()


def number(value: object) -> float | None:
    """Return ``value`` if it is a plausible time, duration or count, and otherwise None."""
    return value if isinstance(value, (float, int)) and 0 <= value < _LATEST else None


def parsed_links(values: Any) -> tuple[Link, ...]:
    """Return the links in an event's ``values``, up to the first invalid one."""
    links = []
    with contextlib.suppress(TypeError, ValueError, KeyError):
        for kind, step_id, name, size, index in values[: MAX_STEPS + 1]:
            if kind not in {"task", "group", "chord"} or not text(step_id):
                break
            position = None if index is None else int(number(index) or 0)
            links.append(Link(kind, text(step_id), text(name), int(number(size) or 0), position))
    return tuple(links)


def links_of(headers: Mapping[str, Any], embed: Mapping[str, Any] | None) -> tuple[Link, ...]:
    """Return the steps after a task, and the groups and chords that enclose the task and those steps.

    ``embed`` is the third part of the message's body. Call this before the task runs, which changes it.
    """
    chain, chord = (embed.get("chain"), embed.get("chord")) if embed else (None, None)
    if not (chain or chord or headers.get("group")):
        return ()
    options = {"group_id": headers.get("group"), "group_index": headers.get("group_index")}
    links: list[Link] = []
    with contextlib.suppress(Exception):  # a malformed signature fails when it is sent, not here
        links.extend(islice(_after(options | {"chain": chain, "chord": chord}), MAX_STEPS + 1))
    return tuple(links)


def _after(options: Mapping[str, Any], *, is_task: bool = True) -> Iterator[Link]:
    """Yield the links after a signature with ``options``."""
    # A chord's body has the id of its header's group too, but no index.
    if is_task and options.get("group_id") and options.get("group_index") is not None:
        position = max(int(options["group_index"]), 0)
        yield Link("chord" if options.get("chord") else "group", text(options["group_id"]), "", 0, position)
    for signature in reversed(options.get("chain") or ()):
        yield from _steps(signature)
    if is_task and options.get("chord"):
        yield from _steps(options["chord"])


def _steps(signature: Mapping[str, Any]) -> Iterator[Link]:
    """Yield the links from ``signature`` on."""
    kind, options, inner = signature.get("subtask_type"), signature["options"], signature.get("kwargs") or {}
    if kind == "chain":
        for part in inner["tasks"]:
            yield from _steps(part)
    elif kind == "chord":
        yield _group("chord", inner["header"])
        yield from _steps(inner["body"])
    elif kind:
        yield _group("chord" if options.get("chord") else "group", signature)
    else:
        yield Link("task", text(options["task_id"]), text(signature["task"]))
    yield from _after(options, is_task=not kind)


def _group(kind: Literal["group", "chord"], signature: Mapping[str, Any]) -> Link:
    options = signature["options"]
    return Link(
        kind, text(options.get("group_id") or options["task_id"]), "", len(signature["kwargs"]["tasks"])
    )
