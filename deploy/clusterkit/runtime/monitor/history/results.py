"""What the result store knows of a task: its result and its revoke. Keys are read by name, never scanned."""

from __future__ import annotations

import contextlib
import json
import sys
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final
from uuid import UUID

from celery import states
from celery.contrib.abortable import ABORTED

from clusterkit.runtime.contract import stored_results
from clusterkit.runtime.contract.attempts import FINAL, LONGEST_VALUE, State, number, text
from clusterkit.runtime.contract.headers import SENT
from clusterkit.runtime.contract.queues import named
from clusterkit.runtime.core.store import revokes, settled
from clusterkit.runtime.masking import masker
from clusterkit.runtime.monitor.history.events import seconds

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from redis import Redis

    from clusterkit.runtime.contract.task_listing import Gap, Progress
    from clusterkit.runtime.monitor.history.tasks import Task

#: Results per request. Each may be large until it is parsed.
_STEP: Final = 50


@dataclass(slots=True)
class Result:
    """A stored result, with its values as shortened text. Without a result, `status` is empty."""

    status: str = ""
    sent: float | None = None
    """Identifies the message that stored it."""
    done: float | None = None
    name: str = ""
    queue: str = ""
    node: str = ""
    args: str = ""
    kwargs: str = ""
    retries: int = 0
    value: str = ""
    error: str = ""
    traceback: str = ""
    progress: Progress | None = None
    parent_id: str = ""
    group_id: str = ""
    children: tuple[str, ...] = ()
    damage: str = ""
    """Why the stored value cannot be decoded."""
    revoked: float = 0
    """The time of the task's revoke, or 0."""
    ran_when_revoked: bool = False

    def is_current(self, task: Task) -> bool:
        """Return whether the task's latest message has stored this result, and not an earlier one."""
        if not self.status or not task.updated:
            return bool(self.status)
        if self.sent and task.sent:
            return self.sent >= task.sent
        arrived = task.attempts[-1].received if task.attempts else task.sent
        return not self.done or self.done >= (task.resent or arrived or 0)

    def update(self, task: Task) -> None:
        """Give ``task`` what the store knows and the events do not. An expired result changes nothing."""
        task.revoked = 0 if self.ran_when_revoked and not task.attempts else self.revoked
        if not self.is_current(task):
            return
        known = max(filter(None, (task.sent, *(attempt.sent for attempt in task.attempts))), default=0)
        if self.sent and known and self.sent > known:  # the history has missed a message
            task.result = task.traceback = ""
            if task.reported in FINAL and self.status not in states.READY_STATES:
                task.resent = self.sent
        elif task.reported in FINAL - {State.IGNORED}:
            return  # the events have this outcome
        task.stored = self.status
        task.name = task.name or self.name
        task.error = self.error or task.error


def read(store: Redis, ids: Sequence[str]) -> list[Result]:
    """Return a `Result` for each id. Raise `RedisError` if the store does not answer."""
    steps = (ids[start : start + _STEP] for start in range(0, len(ids), _STEP))
    return [result for step in steps for result in _read(store, step)]


def _read(store: Redis, ids: Sequence[str]) -> list[Result]:
    with store.pipeline(transaction=False) as pipe:
        for task_id in ids:
            settled.result(pipe, task_id)
            pipe.zmscore(revokes.KEY, revokes.members_of(task_id))
        replies = pipe.execute()
    results = []
    for stored, (revoked, kept_longer, runs, aborted) in zip(replies[::2], replies[1::2], strict=True):
        result = parse(stored) if stored else Result()
        result.revoked = _revoke_time(revoked, kept_longer)
        result.ran_when_revoked = runs is not None
        if aborted and result.status not in states.READY_STATES:
            result.status = ABORTED
        results.append(result)
    return results


def refresh(store: Redis, tasks: Sequence[Task], gaps: Sequence[Gap]) -> None:
    """Update the ``tasks`` whose outcome the history lacks, or may have missed in one of its ``gaps``."""
    complete_since = max((gap.until for gap in gaps), default=0)
    unsure = [
        task for task in tasks if task.state not in states.READY_STATES or task.updated < complete_since
    ]
    for task, result in zip(unsure, read(store, [task.id for task in unsure]), strict=True):
        result.update(task)


def note_revokes(store: Redis, tasks: Sequence[Task]) -> None:
    """Give finished ``tasks`` their revokes, without reading their results. Raise `RedisError`."""
    with store.pipeline(transaction=False) as pipe:
        for task in tasks:
            pipe.zmscore(revokes.KEY, revokes.members_of(task.id))
        for task, (revoked, kept_longer, *_) in zip(tasks, pipe.execute(), strict=True):
            task.revoked = _revoke_time(revoked, kept_longer)


def _revoke_time(revoked: float | None, kept_longer: float | None) -> float:
    return revoked or (1 if kept_longer else 0)  # the first mark has expired, so it is old


def parse(stored: bytes) -> Result:
    """Return the result in a value of the store."""
    try:
        return _parsed(stored_results.decode(stored))
    except (ValueError, TypeError, LookupError, RecursionError) as error:
        return Result(damage=f"{type(error).__name__}: {error}"[:200])


def _parsed(fields: Mapping[str, object]) -> Result:
    status = text(fields["status"])
    value = fields.get("result")
    is_error = status in states.EXCEPTION_STATES
    progress = _progress(value) if status == "PROGRESS" else None
    if isinstance(masked := fields.get(stored_results.MASKED), dict):
        fields, value = {**fields, **masked}, masked.get("result")
        if progress and "description" in masked:
            progress["step"] = _shown(masked["description"]) or None
    return Result(
        status,
        sent=number(fields.get(SENT)),
        done=seconds(fields.get("date_done")),
        name=text(fields.get("name")),
        queue=named({"routing_key": text(fields.get("queue"))}) or "",
        node=text(fields.get("worker")),
        args=_shown(fields.get("args")),
        kwargs=_shown(fields.get("kwargs")),
        retries=int(number(fields.get("retries")) or 0),
        value="" if is_error or progress else _shown(value),
        error=text(_error(value), LONGEST_VALUE) if is_error else "",
        traceback=masker.masked(text(fields.get("traceback"), sys.maxsize)),
        progress=progress,
        parent_id=text(fields.get("parent_id")),
        group_id=text(fields.get("group_id")),
        children=tuple(_sent_ids(fields.get("children"))),
    )


def _sent_ids(children: object) -> Iterator[str]:
    """Yield the task ids in ``children``, which are in the form of Celery's ``as_tuple``."""
    for child in children if isinstance(children, list) else ():
        match child:
            case [[str(task_id), _], None | []]:
                yield task_id
            case [_, members]:
                yield from _sent_ids(members)


def _progress(value: object) -> Progress | None:
    """Return celery-progress's fields, or None if the app stores something else."""
    if isinstance(value, dict):
        with contextlib.suppress(TypeError, KeyError, ValueError, OverflowError):
            step = _shown(value.get("description")) or None
            return {"current": int(value["current"]), "total": int(value["total"]), "step": step}
    return None


def _error(value: object) -> str:
    if not isinstance(value, dict) or "exc_type" not in value:
        return _shown(value)
    return masker.masked(stored_results.error_text(value))


def _unwrapped(fields: dict[str, object]) -> object:
    """Return the text of a standard type in kombu's JSON envelope, or else ``fields``."""
    match fields:
        case {"__type__": "decimal" | "datetime" | "date" | "time", "__value__": str(written)}:
            return written
        case {"__type__": "uuid", "__value__": {"hex": str(digits)}}:
            with contextlib.suppress(ValueError):
                return str(UUID(digits))
    return fields


def _shown(value: object) -> str:
    if value is None:
        return ""
    value = json.loads(json.dumps(value), object_hook=_unwrapped)
    written = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
    return masker.masked(written, first=LONGEST_VALUE) + ("…" if len(written) > LONGEST_VALUE else "")
