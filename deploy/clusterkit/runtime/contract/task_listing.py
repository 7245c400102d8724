"""What Flower answers to `clusterkit task search` and `task show`. Times as text are in ISO 8601."""

from __future__ import annotations

import time
from typing import NamedTuple, NotRequired, TypedDict


class Gap(NamedTuple):
    """A period whose events may be missing, in Unix seconds."""

    since: float
    until: float
    reason: str

    @property
    def warning(self) -> str:
        """The sentence that a `Listing` has for this gap."""
        since, until = (time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(moment)) for moment in self[:2])
        return f"Events from {since} to {until} UTC may be missing: {self.reason}."


class ListedTask(TypedDict):
    """One match. An unknown text is empty."""

    id: str
    name: str
    state: str
    label: str
    """The state as it is shown, such as DELAYED for PENDING."""
    last_seen: str
    """The last reported label, if the state is UNKNOWN."""
    queue: str
    node: str
    release: str
    args: str
    kwargs: str
    result: str
    error: str
    time: str
    due: str | None
    started: str | None
    seconds: float | None
    is_revocable: bool
    is_retryable: bool
    is_droppable: bool
    """Whether the broker should have its message. A revoked task's message cannot be retried."""


class Listing(TypedDict):
    """One page of the matches."""

    tasks: list[ListedTask]
    total: int
    summary: str
    history_since: str
    """No later task of the chosen state was deleted. Earlier tasks, above all failures, may be listed too."""
    warnings: list[str]
    page: int
    has_more: bool


class Progress(TypedDict):
    """What a running task has stored in the form of celery-progress. A `total` of 0 is unknown."""

    current: int
    total: int
    step: str | None


class ShownAttempt(TypedDict):
    """An `attempts.Attempt`. Durations are in seconds."""

    state: str
    dead: bool
    started: str | None
    ended: str | None
    due: str | None
    wait: float | None
    seconds: float | None
    queue: str
    node: str
    release: str
    commit: str
    """The release's Git commit and subject, if they are known."""
    error: str
    detail: str
    log: str
    log_lost: bool
    """Whether the process that had the log lines was killed or died."""


class ShownAct(TypedDict):
    """Something that was done to a task, or its expiry."""

    time: str | None
    text: str
    outcome: str
    """An `actions.Outcome`, if an operator's action has ended with one."""
    action: str
    """The id of the entry in the audit log, if there is one."""


class Member(TypedDict):
    """A task in a workflow."""

    id: str
    name: str
    state: str
    error: str
    is_skipped: bool
    """Whether it never ran, and has the failure of an earlier step."""
    earlier: NotRequired[list[Step]]
    """Only the first members of a group have this: the steps before the task, if the member is a chain."""


class Step(Member):
    """A step of a workflow: a task, a group or a chord's header. A task lacks the last five fields."""

    kind: str
    has_task: bool
    size: NotRequired[int]
    label: NotRequired[str]
    counts: NotRequired[dict[str, int]]
    members: NotRequired[list[Member]]
    unreported: NotRequired[int]
    """The number of members that the history does not have."""


class Description(TypedDict):
    """A task, as its page shows it (docs/reference/pages.md)."""

    id: str
    name: str
    state: str
    label: str
    last_seen: str
    queue: str | None
    args: str | None
    kwargs: str | None
    result: str | None
    error: str
    traceback: str | None
    short_traceback: str | None
    """With short paths, and without the frames of Celery and clusterkit."""
    log_command: str
    """The command that shows the task's whole log."""
    progress: Progress | None
    sent: str | None
    due: str | None
    next_retry: str | None
    parent: str | None
    children: list[str]
    attempts: list[ShownAttempt]
    acts: list[ShownAct]
    action: str
    """What the page offers: "retry", "drop", "terminate", "revoke" or nothing."""
    workflow: list[Step]
    waiting: str
    notes: list[str]
