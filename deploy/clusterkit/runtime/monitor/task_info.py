"""Describes a task for its page, the list of tasks and the commands. `Task.state` decides its state."""

from __future__ import annotations

import shlex
from dataclasses import replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final

from celery import states

from clusterkit.runtime.contract.attempts import FINAL, MAX_STEPS, RETURNING, Attempt, State, word
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
from clusterkit.runtime.contract.store_keys import COMMITS, SCAN_COUNT
from clusterkit.runtime.core.store import paused_queues
from clusterkit.runtime.monitor import task_acts, task_ids, tracebacks
from clusterkit.runtime.monitor.history.tasks import DROPPED, HELD, IN_BROKER, MAX_ATTEMPTS, Doubt, Task

if TYPE_CHECKING:
    from collections.abc import Iterator

    from redis import Redis

    from clusterkit.runtime.contract.actions import Act
    from clusterkit.runtime.contract.cluster_file import ClusterFile
    from clusterkit.runtime.contract.task_listing import Description, ListedTask, ShownAttempt, Step
    from clusterkit.runtime.monitor.history import results
    from clusterkit.runtime.monitor.history.queries import History

_MAX_CHILDREN: Final = 10
#: The characters of a task's arguments in a list.
_LONGEST_ARGUMENTS: Final = 200
#: State -> its sign, for readers who cannot tell colours apart, and its colour.
_SIGNS: Final[dict[str, tuple[str, str]]] = {
    **dict.fromkeys((State.FAILURE, State.REVOKED, State.REVOKING), ("✕", "red")),
    **dict.fromkeys((*RETURNING, State.INTERRUPTED), ("↻", "yellow")),
    State.STARTED: ("▸", "blue"),
    State.SUCCESS: ("✓", "green"),
    **dict.fromkeys(("DROPPED", "SKIPPED"), ("-", "dim")),
}
_STATE_NOTES: Final[dict[str, str]] = {
    State.RECEIVED: "A worker has received this task. It waits for a free slot, a key or a rate limit.",
    State.DEFERRED: "A worker node has postponed this task. Its last attempt says why.",
    State.IGNORED: "The task raised Ignore.",
    State.REPLACED: "The task was replaced. The replacement's last step takes over its ID.",
    State.INTERRUPTED: "Its node restarted before it reported an outcome. The task runs again, unless the"
    " node had already acknowledged the message.",
    "SKIPPED": "This step never ran, because an earlier step failed. Celery gives it that step's error.",
    "DROPPED": "This task failed, and its message was moved to a file, which the drop's audit entry names."
    " clusterkit queue load restores it.",
}
_UNMATCHED: Final = (
    "This ID looks shortened, and no task with a record matches it. If this is the whole ID, revoke the task"
    " with app.control.revoke()."
)
_DOUBTS: Final = {
    Doubt.GAP: "the history has a gap",
    Doubt.GONE: "its queue was reported empty, as after a purge, or its node idle",
    Doubt.SILENT: "its node has stopped reporting. The node may be dead, blocked or cut off",
}


def sign(state: str, label: str = "") -> tuple[str, str]:
    """Return the symbol and the colour (red, yellow, green, blue or dim) of a ``state`` with ``label``."""
    return _SIGNS.get(label if state == State.FAILURE and label else state, ("○", "dim"))


def arguments(args: str, kwargs: str) -> str:
    """Return the texts of a task's arguments as one short text."""
    text = " ".join(part for part in (args, kwargs) if part not in {"", "()", "[]", "{}"})
    return f"{text[:_LONGEST_ARGUMENTS]}…" if len(text) > _LONGEST_ARGUMENTS else text


def iso_time(seconds: float | None, timespec: str = "auto") -> str | None:
    """Return a Unix time in ISO 8601 and UTC."""
    return datetime.fromtimestamp(seconds, UTC).isoformat(timespec=timespec) if seconds else None


def listed(task: Task) -> ListedTask:
    """Return the row of ``task`` in a list."""
    state, last = task.state, task.attempts[-1] if task.attempts else None
    return {
        "id": task.id,
        "name": task.name,
        "state": state,
        "label": _label(task, state),
        "last_seen": _last_seen(task),
        "queue": task.queue,
        "node": task.node,
        "release": last.release if last else "",
        "args": task.args,
        "kwargs": task.kwargs,
        "result": task.current_result,
        "error": (last.error if last and last.state is state is State.REVOKED else "") or task.current_error,
        "time": iso_time(task.updated) or "",
        "due": _time(task.due) if state in IN_BROKER else None,
        "started": iso_time(last.started) if last else None,
        "seconds": last.runtime if last else None,
        "is_revocable": state not in FINAL and not task.revoked,
        "is_retryable": task.is_kept and not task.revoked,
        "is_droppable": task.is_kept,
    }


def whole_id(store: Redis, text: str) -> str:
    """Return the id of the stored result that was shortened to ``text``, or else ``text``.

    A shortened id needs a scan of the result store's keys.

    Raises:
        BadInputError: several ids start with ``text``.
    """
    if not task_ids.is_short(text):
        return text
    prefix = "celery-task-meta-"
    keys = store.scan_iter(f"{prefix}{text}*", SCAN_COUNT)
    return task_ids.expand(text, (key.decode(errors="replace").removeprefix(prefix) for key in keys))


def commit_of(store: Redis | None, release: str) -> str:
    """Return the Git commit and subject of ``release``, or "" if the deployment has stored none."""
    if store is not None and release and isinstance(commit := store.hget(COMMITS, release), bytes):
        return commit.decode(errors="replace")
    return ""


def describe(
    store: Redis | None, file: ClusterFile, task_id: str, history: History | None = None
) -> Description:
    """Return what is known about a task. Without a ``history``, that is what its result says.

    Without a ``store``, it is what the history says.

    Raises:
        redis.exceptions.RedisError: the result store does not answer.
        HistoryError: the history cannot be read.
    """
    # Imported late, because they import most of Celery, which `task search` does not need.
    from clusterkit.runtime.monitor import workflow_steps  # noqa: PLC0415
    from clusterkit.runtime.monitor.history import results  # noqa: PLC0415

    task = (history.task(task_id) if history else None) or Task(task_id)
    steps = workflow_steps.around(history, store, task) if history else []
    if steps and not task.updated:
        task.name = workflow_steps.name_of(task_id, steps)
        task.stored = State.PENDING
    (stored,) = [results.Result(revoked=task.revoked)] if store is None else results.read(store, [task_id])
    is_unmatched = task_ids.is_short(task_id) and not (
        task.updated or steps or stored.status or stored.damage
    )
    if not is_unmatched:  # a revoke of a shortened id stops no task
        stored.update(task)
    result = (
        stored if stored.is_current(task) else results.Result(damage=stored.damage, revoked=stored.revoked)
    )
    row, attempts = listed(task), _attempts(task, result)
    sent_ids = [child for child in result.children if child != task_id]  # a task sends its own retry
    queue = task.queue or result.queue
    acts = history.acts(task_id) if history else []
    notes = [*_notes(task, result, file, steps), *_notes_on_revoke(task, acts)]
    if store is None:
        notes.append("The result store does not answer, so the result and a recent revoke may be missing.")
    elif _lacks_result(task, result) and not file.app_backend:
        notes.append(
            "The result store has no result: the task ignores its result, or the result was forgotten, was"
            f" deleted for a retry, or has expired after {file.result_expires / 3_600:g} h."
        )
    if store is not None and queue and task.state not in FINAL:
        notes += [f"Its {pause}." for pause in paused_queues.read(store, [queue]).values()]
    if history and task.updated and task.state in FINAL and not result.status and history.gaps(task.updated):
        notes.append("The history has a later gap, so it is unknown whether the task was sent again.")
    if history and not (task.updated or result.status) and (gaps := history.gaps()):
        notes.append(f"The task may have been sent during a gap in the history: {gaps[-1].reason}.")
    if history and 0 < task.updated <= history.coverage().pruned:
        notes.append("Other tasks of this age were deleted, so its parent and children may be missing.")
    if is_unmatched:
        notes = [_UNMATCHED]
    traceback = (row["error"] and (result.traceback or task.traceback)) or None
    cluster = "" if file.cluster == DEFAULT_CLUSTER else f" --cluster {file.cluster}"
    return {
        "id": task_id,
        "name": task.name,
        "state": row["state"],
        "label": row["label"],
        "last_seen": row["last_seen"],
        "queue": queue or None,
        "args": task.args or result.args or None,
        "kwargs": task.kwargs or result.kwargs or None,
        "result": (result.value if result.status else task.current_result) or None,
        "error": row["error"] and (result.error or row["error"]),
        "traceback": traceback,
        "short_traceback": traceback and tracebacks.folded(traceback),
        "log_command": f"clusterkit logs --task {shlex.quote(task_id)}{cluster}",
        "progress": result.progress,
        "sent": _time(task.sent or result.sent),
        "due": row["due"],
        "next_retry": row["due"] if task.state is State.RETRY else None,
        "parent": task.parent_id or (result.parent_id != task_id and result.parent_id) or None,
        "children": (sent_ids or (history.children([task_id])[task_id] if history else []))[:_MAX_CHILDREN],
        "attempts": [_shown(attempt, queue, commit_of(store, attempt.release)) for attempt in attempts],
        "acts": task_acts.shown(task, acts),
        "action": "" if is_unmatched else _action(task, attempts),
        "workflow": steps,
        "waiting": workflow_steps.waiting(steps),
        "notes": notes,
    }


def _label(task: Task, state: State) -> str:
    """Return the word for ``state``: how a pending task waits, an app's own state, or a closure."""
    if state is State.PENDING and task.updated:
        return "DELAYED" if task.is_delayed else "WAITING"
    if state in {State.STARTED, State.IGNORED} and task.stored and task.stored not in states.ALL_STATES:
        return task.stored
    return task.closure or state


def _last_seen(task: Task) -> str:
    return _label(task, task.reported) if task.state is State.UNKNOWN and task.updated else ""


def _attempts(task: Task, result: results.Result) -> list[Attempt]:
    """Return the attempts in the history, and the one that only the result has."""
    attempts = list(task.attempts)
    last = attempts[-1] if attempts else None
    if last and last.state in HELD and last.state is not task.state:
        last = attempts[-1] = replace(last, state=State.UNKNOWN)
    if result.status != task.stored or task.stored not in states.READY_STATES:
        # Without a node, an attempt only says that an earlier step has stopped the workflow.
        return [attempt for attempt in attempts if attempt.node or attempt.dead or attempt.state not in FINAL]
    if not last or (result.node or last.node, result.sent or last.sent) != (last.node, last.sent):
        attempts.append(Attempt(task.state, result.node, ended=result.done, error=result.error))
    elif not last.ended:
        attempts[-1] = replace(last, state=task.state, ended=result.done, error=result.error)
    return attempts


def _shown(attempt: Attempt, queue: str, commit: str) -> ShownAttempt:
    return {
        "state": attempt.state,
        "dead": attempt.dead,
        "started": _time(attempt.started),
        "ended": _time(attempt.ended),
        "due": _time(attempt.due),
        "wait": None if attempt.waited is None else round(attempt.waited, 3),
        "seconds": None if attempt.runtime is None else round(attempt.runtime, 3),
        "queue": queue,
        "node": attempt.node,
        "release": attempt.release,
        "commit": commit,
        "error": attempt.error,
        "detail": attempt.detail.removeprefix(DROPPED),
        "log": attempt.log,
        "log_lost": attempt.log_lost or (attempt.state is State.INTERRUPTED and bool(attempt.started)),
    }


def _action(task: Task, attempts: list[Attempt]) -> str:
    if task.state in FINAL:
        if not (task.updated and task.is_kept):
            return ""
        return "drop" if task.revoked else "retry"
    return "terminate" if any(attempt.state is State.STARTED for attempt in attempts) else "revoke"


def _notes(task: Task, result: results.Result, file: ClusterFile, steps: list[Step]) -> Iterator[str]:
    """Yield what the reader should know about the state, and about what is missing."""
    state, attempts, last_seen = task.state, task.attempts, word(_last_seen(task))
    notes = {
        f"The stored result cannot be decoded ({result.damage}). It is damaged, or not from this cluster.": (
            result.damage
        ),
        "No sender or worker has reported this task. The ID may be wrong or a group's, or its records have"
        " expired. Or the task was not announced, and waits in the broker or for an earlier step.": not (
            task.updated or task.stored or result.damage
        ),
        "This task has not been sent, or its events were not recorded.": steps and not task.updated,
        "The history does not have this task, so its attempts are unknown.": result.status
        and not task.updated,
        f"This task was last seen {last_seen}. Since then, {_DOUBTS.get(task.doubt)}.": last_seen,
        "An attempt has no recorded end, so it may still be running and change the state.": (
            state in FINAL and any(attempt.state in HELD for attempt in attempts[:-1])
        ),
        "The app has its own result backend, so results and progress are not shown.": file.app_backend,
        "The wait is unknown: the producer does not use clusterkit.": (
            attempts and attempts[-1].started and attempts[-1].waited is None
        ),
        f"Earlier attempts are missing: at most {MAX_ATTEMPTS} are kept, and none from a gap.": (
            attempts and attempts[-1].retries >= len(attempts)
        ),
        "The app's backend has the chord's size, so members that have not started may be missing.": (
            file.app_backend and any(step["kind"] == "chord" for step in steps)
        ),
        "The history does not have its group or chord.": result.group_id and not steps,
        f"At most {MAX_STEPS} steps on each side of this task are shown.": len(steps) > MAX_STEPS,
    }
    if note := _STATE_NOTES.get(task.closure or state):
        yield note
    yield from (note for note, applies in notes.items() if applies)


def _lacks_result(task: Task, result: results.Result) -> bool:
    """Return whether a node has ended the task, and so should have stored a result."""
    has_ended = task.state in states.READY_STATES and (task.reported in FINAL or not task.revoked)
    return has_ended and not (result.status or result.damage)


def _notes_on_revoke(task: Task, acts: list[Act]) -> Iterator[str]:
    if task_acts.is_terminating(task, acts):
        yield (
            "This task was told to terminate, and has not ended yet. A prefork node kills it within seconds."
            " On the threads and solo pools, it runs to its end."
        )
    elif task.revoked and task.state not in FINAL:
        yield (
            "A revoke is stored, so this task will not start. If it is running, only Terminate stops it, and"
            " not on the threads and solo pools."
        )
    elif task.revoked and task.is_kept:
        yield "Its ID is revoked, so a worker would discard a retry. Send the task again under a new ID."


def _time(seconds: float | None) -> str | None:
    return iso_time(seconds, "seconds")
