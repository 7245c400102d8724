"""Says who has revoked, terminated, retried, dropped or restored a task, and when it has expired."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final

from clusterkit.runtime.contract.actions import Outcome
from clusterkit.runtime.contract.attempts import State
from clusterkit.runtime.monitor.history.tasks import REVOKE_ERROR

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from clusterkit.runtime.contract.actions import Act
    from clusterkit.runtime.contract.task_listing import ShownAct
    from clusterkit.runtime.monitor.history.tasks import Task

_DONE: Final = {
    "revoke": "Revoked",
    "terminate": "Terminated",
    "retry": "Retried",
    "drop": "Dropped",
    "restore": "Restored",
}
_NO_NAME: Final = "No name is recorded, as after app.control.revoke()"


def shown(task: Task, acts: Sequence[Act]) -> list[ShownAct]:
    """Return a line for each of the ``acts`` on ``task``, and for what only the nodes or the store report."""
    lines = [(act.at, _sentence(act), act.outcome, act.action) for act in acts]
    lines += [(at, text, "", "") for at, text in _unnamed(task, acts)]
    return [
        {
            # Of a very old revoke, the store has only that it exists.
            "time": datetime.fromtimestamp(at, UTC).isoformat(timespec="seconds") if at > 1 else None,
            "text": text,
            "outcome": outcome,
            "action": action,
        }
        for at, text, outcome, action in sorted(lines)
    ]


def is_terminating(task: Task, acts: Sequence[Act]) -> bool:
    """Return whether an operator has terminated the task, and it still runs."""
    return task.state is State.STARTED and bool(task.revoked) and "terminate" in _requested(acts)


def _sentence(act: Act) -> str:
    if act.outcome == Outcome.DONE:
        return f"{_DONE.get(act.verb, act.verb)} by {act.who}"
    if (act.verb, act.outcome) == ("revoke", Outcome.PARTLY):
        return f"Revoked by {act.who} while it was running"
    return f"{act.who} asked to {act.verb} it"


def _requested(acts: Sequence[Act]) -> set[str]:
    """Return the verbs of the ``acts`` that may have had an effect."""
    return {act.verb for act in acts if act.outcome in {"", Outcome.DONE, Outcome.PARTLY}}


def _unnamed(task: Task, acts: Sequence[Act]) -> Iterator[tuple[float, str]]:
    requested, has_ended = _requested(acts), False
    for attempt in task.attempts:
        if attempt.state is not State.REVOKED or not (attempt.node or attempt.dead):
            continue
        has_ended, at = True, attempt.ended or task.updated
        if attempt.dead or attempt.error == REVOKE_ERROR.format("expired"):
            yield at, "Expired before it started"
        elif attempt.error == REVOKE_ERROR.format("terminated"):
            if "terminate" not in requested:
                yield at, f"Terminated. {_NO_NAME}"
            elif all((act.verb, act.outcome) != ("terminate", Outcome.DONE) for act in acts):
                yield at, "Terminated"
        elif requested.isdisjoint({"revoke", "terminate"}):
            yield task.revoked or at, f"Revoked. {_NO_NAME}"
    if task.revoked and not has_ended and requested.isdisjoint({"revoke", "terminate"}):
        yield task.revoked, f"Revoked. {_NO_NAME}"
