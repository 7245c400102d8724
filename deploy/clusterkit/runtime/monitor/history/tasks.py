"""A task in the history: how an event changes it, and which state follows. Times are Unix seconds.

The events of one node arrive in order. Those of different nodes, and `task-sent`, arrive in any order.
"""

from __future__ import annotations

import time
from dataclasses import dataclass, field, fields
from enum import StrEnum
from typing import TYPE_CHECKING, Final

from celery import states

from clusterkit.runtime.contract.actions import Outcome
from clusterkit.runtime.contract.attempts import FINAL, LONGEST_NAME, RETURNING, Attempt, Link, State
from clusterkit.runtime.contract.counters import CLOCK_TOLERANCE
from clusterkit.runtime.contract.queues import DELAY_LEVELS
from clusterkit.runtime.contract.store_keys import REPORT_WINDOW

if TYPE_CHECKING:
    from clusterkit.runtime.contract.actions import Act
    from clusterkit.runtime.monitor.history.events import Call, Delivery, Sent

#: The states in which a task's message is in the broker, and those in which a node has it.
IN_BROKER: Final = frozenset({State.PENDING, *RETURNING})
HELD: Final = frozenset({State.RECEIVED, State.STARTED})
UNFINISHED: Final = IN_BROKER | HELD
#: A view of the list -> its states. A task is in exactly one: its due time decides between the first two, and
#: `Task.closure` between the three of failures.
VIEWS: Final = {
    "WAITING": IN_BROKER - {State.RETRY},
    "DELAYED": IN_BROKER - {State.RETRY},
    "RETRY": frozenset({State.RETRY}),
    "RECEIVED": frozenset({State.RECEIVED}),
    "STARTED": frozenset({State.STARTED}),
    "FAILURE": frozenset({State.FAILURE}),
    "DROPPED": frozenset({State.FAILURE}),
    "SKIPPED": frozenset({State.FAILURE}),
    "SUCCESS": frozenset({State.SUCCESS}),
    "REVOKED": frozenset({State.REVOKED, State.REVOKING}),
    "IGNORED": frozenset({State.IGNORED}),
    "UNKNOWN": frozenset({State.UNKNOWN, State.INTERRUPTED}),
}
MAX_ATTEMPTS: Final = 20
#: Starts the `Attempt.detail` of a failure whose message an operator has dropped.
DROPPED: Final = "Its message was dropped.\n"
#: The `Attempt.error` of a revoked task, with the reason.
REVOKE_ERROR: Final = "TaskRevokedError({!r})"
#: What the status of a stored result says without any event. An app's own status means running.
_STORED: Final = {"": State.UNKNOWN, **{state.value: state for state in State}}
_ATTEMPT_FIELDS: Final = [field.name for field in fields(Attempt)]


class Doubt(StrEnum):
    """Why an unfinished task may have moved on without an event."""

    NONE = ""
    GAP = "gap"
    GONE = "gone"
    """It should be waiting in a queue that was empty, or running on a node that ran nothing."""
    SILENT = "silent"
    """Its node has no report in the result store. A new report lifts this doubt."""


@dataclass(slots=True)
class Task:
    """One task id. An unknown text is empty, and an unknown time is None."""

    id: str
    name: str = ""
    queue: str = ""
    updated: float = 0.0
    """The time of the latest event, or 0 if the history does not have the task."""
    sent: float | None = None
    resent: float = 0
    """When a further message with this id was published, until a node receives it; otherwise 0."""
    due: float | None = None
    expires: float | None = None
    args: str = ""
    kwargs: str = ""
    result: str = ""
    error: str = ""
    """The latest error, even if a later attempt succeeded."""
    traceback: str = ""
    root_id: str = ""
    """Empty if the task is its own root."""
    parent_id: str = ""
    links: tuple[Link, ...] = ()
    attempts: list[Attempt] = field(default_factory=list)
    """Oldest first. They have no `links`, and only the start of their `error`."""
    revoked: float = 0
    """The time of its revoke in the result store, or 0."""
    stored: str = ""
    """The status of its stored result, if that knows more than the events. The next event clears it."""
    doubt: Doubt = Doubt.NONE
    """The next event clears it."""

    @property
    def state(self) -> State:
        """The state in every list, count, badge, button and command."""
        if self.stored in states.READY_STATES:
            return State(self.stored)
        reported = self.reported
        if reported in FINAL:
            return reported
        if self.revoked and reported not in HELD:
            # A node that has just received the task may yet report that it runs.
            is_certain = self.is_delayed or self.revoked < time.time() - REPORT_WINDOW
            return State.REVOKED if is_certain else State.REVOKING
        return State.UNKNOWN if self.doubt else reported

    @property
    def reported(self) -> State:
        """The state that was last reported, which may no longer be true."""
        if not self.attempts:
            return State.PENDING if self.updated else _STORED.get(self.stored, State.STARTED)
        last = self.attempts[-1].state
        if self.resent and last is not State.RETRY and last not in HELD:
            return State.PENDING
        return last

    @property
    def is_delayed(self) -> bool:
        """Whether its message is not yet due."""
        return (self.due or 0) > time.time()

    @property
    def is_kept(self) -> bool:
        """Whether it has failed, and the broker should have its message for a retry."""
        if self.state is not State.FAILURE or not self.attempts:
            return self.state is State.FAILURE
        last = self.attempts[-1]
        return not (last.discarded or last.state is State.IGNORED or self.closure)

    @property
    def closure(self) -> str:
        """Why a failure needs no attention: DROPPED, SKIPPED for a step that was never sent, or else ""."""
        if self.state is not State.FAILURE or not self.attempts:
            return ""
        last = self.attempts[-1]
        if last.detail.startswith(DROPPED):
            return "DROPPED"
        return "SKIPPED" if last.state is State.FAILURE and not (last.node or last.dead) else ""

    @property
    def node(self) -> str:
        """The node of the last attempt."""
        return self.attempts[-1].node if self.attempts else ""

    @property
    def current_error(self) -> str:
        """The latest error, unless the task has since succeeded or been sent again."""
        return "" if self.state is State.SUCCESS or self.state is State.PENDING else self.error

    @property
    def current_result(self) -> str:
        """The latest result, unless the id has since been used again."""
        return self.result if self.state is State.SUCCESS else ""

    def note_gap(self, until: float) -> None:
        """Doubt the task if it may have moved on in a gap that ended at the time ``until``."""
        if not self.doubt and max(self.updated, self.due or 0) < until and self.reported in UNFINISHED:
            self.doubt = Doubt.GAP

    def note_act(self, act: Act) -> None:
        """Apply what an operator has done to the task."""
        if act.outcome not in {Outcome.DONE, Outcome.PARTLY}:
            return
        if act.verb in {"revoke", "terminate"} and self.reported not in FINAL:
            self.revoked = self.revoked or act.at
        elif act.verb == "drop" and self.is_kept and self.attempts:
            last = self.attempts[-1]
            last.discarded, last.detail = True, DROPPED + last.detail
        elif act.verb == "restore" and self.state is State.FAILURE and self.attempts:
            last = self.attempts[-1]
            last.discarded, last.detail = False, last.detail.removeprefix(DROPPED)

    def announce(self, event: Sent, *, is_trusted: bool = True) -> None:
        """Note a new message, unless a node has already received that message or a later one.

        A producer is not trusted: it cannot name a parent, or change what is recorded of a known task.
        """
        at, call, is_known = event.at, event.call, bool(self.updated)
        # Without a time of sending, only the clocks tell a reused id from a late announcement.
        published = call.sent or at - (0 if is_trusted else CLOCK_TOLERANCE)
        if published <= max(self.resent, self.sent or 0):
            return
        if any(published <= (attempt.sent or self.updated) for attempt in self.attempts):
            return
        if not is_trusted:
            at, published = min(at, time.time()), min(published, time.time())
            due = call.due if (call.due or 0) < at + 2**DELAY_LEVELS else None
            call = call._replace(due=due, parent_id=self.parent_id, root_id=self.root_id)
            if is_known:
                call = call._replace(name=self.name, args=self.args, kwargs=self.kwargs)
        self._describe(call)
        self.links = self.links if is_known else event.links
        self.sent = published if call.sent else at
        self.resent = published if is_known or is_trusted else 0
        self.updated = max(self.updated, at)
        self.stored, self.doubt = "", Doubt.NONE

    def apply(self, event: Delivery) -> Attempt | None:
        """Merge a node's event. Return the attempt that it concerns, if the attempt has a new state."""
        if not self.attempts and not self.resent:
            self.updated = 0  # only a producer has given a time
        if event.call:
            self._describe(event.call)
        self.name = self.name or event.name
        self.result = event.result or self.result
        self.error = event.attempt.error or self.error
        self.traceback = event.traceback or self.traceback
        self.links = event.attempt.links or self.links
        attempt = self._same_attempt(event.attempt)
        is_new_state = not attempt or attempt.state is not event.attempt.state
        attempt = _merged(attempt, event.attempt) if attempt else self._add(event.attempt)
        if event.revoke:
            attempt.error = attempt.error or REVOKE_ERROR.format(event.revoke)
        if event.revoke and event.revoke != "terminated":  # a pool reports a start before it skips the task
            attempt.started = attempt.waited = attempt.runtime = attempt.cpu = None
        self._complete(attempt)
        latest = self.attempts[-1]
        if self.resent <= (latest.sent or self.resent):
            self.resent = 0
        if attempt is latest:
            self.stored, self.doubt = "", Doubt.NONE
            self.revoked = 0 if attempt.state in FINAL else self.revoked
        self.due = latest.due or self.due
        self.updated = max(self.updated, event.at)
        return attempt if is_new_state else None

    def _describe(self, call: Call) -> None:
        # A process without the task's code reports no positional arguments.
        self.name, self.args, self.kwargs = call.name, call.args or self.args, call.kwargs or self.kwargs
        self.due, self.expires = call.due, call.expires
        self.queue = call.queue or self.queue
        self.sent = call.sent or self.sent
        if call.parent_id != self.id:  # a task sends its own retry or replacement
            self.parent_id = call.parent_id
        self.root_id = "" if call.root_id == self.id else call.root_id

    def _same_attempt(self, reported: Attempt) -> Attempt | None:
        if reported.state is State.RECEIVED:
            return None
        # A node can receive a retry before it reports the end of the previous attempt.
        for attempt in reversed(self.attempts):
            # Both the node that rejects a message and the notifier report its dead letter.
            is_same_node = attempt.node == reported.node or (attempt.dead and reported.dead)
            if is_same_node and reported.sent in {None, attempt.sent}:
                return attempt
        return None

    def _add(self, attempt: Attempt) -> Attempt:
        self.attempts.append(attempt)
        if len(self.attempts) == 1:
            return attempt
        self.attempts.sort(key=lambda each: each.received or each.started or each.ended or 0)
        del self.attempts[:-MAX_ATTEMPTS]
        return attempt

    def _complete(self, attempt: Attempt) -> None:
        """Add what follows from the other events."""
        attempt.links, attempt.error = (), attempt.error[:LONGEST_NAME]
        if attempt.started and attempt.waited is None and self.sent:
            attempt.waited = round(max(attempt.started - max(self.sent, self.due or 0), 0), 4)
        if attempt.started and attempt.ended and attempt.runtime is None:
            attempt.runtime = round(max(attempt.ended - attempt.started, 0), 6)
        if len(self.attempts) == 1:
            return
        # Clocks differ, so a retry can seem older than its cause. A replay counts its retries from 0 again.
        while self.attempts[-1].state is State.RETRY:
            retries = self.attempts[-1].retries
            causes = [each for each in self.attempts if each.retries == retries and each.state is State.RETRY]
            effects = [each for each in self.attempts if each.retries == retries + 1]
            if len({each.sent or id(each) for each in effects}) < len(causes):
                break
            self.attempts.remove(effects[-1])
            self.attempts.append(effects[-1])
        # The broker delivers a message again only after the node that had it is gone or cut off.
        for index, earlier in enumerate(self.attempts):
            later_messages = ((later.sent, later.retries) for later in self.attempts[index + 1 :])
            if earlier.state in HELD and (earlier.sent, earlier.retries) in later_messages:
                earlier.state = State.INTERRUPTED


def _merged(attempt: Attempt, reported: Attempt) -> Attempt:
    if attempt.dead:  # the first report is the node's own
        reported.node = reported.error = ""
    for name in _ATTEMPT_FIELDS:
        value = getattr(reported, name)
        if value or getattr(attempt, name) is None:
            setattr(attempt, name, value)
    return attempt
