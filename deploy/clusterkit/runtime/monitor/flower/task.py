"""The Task page, and what it shares with the list of tasks."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Sequence
from datetime import datetime
from functools import partial
from typing import Any, Final

from redis.exceptions import RedisError

from clusterkit.runtime.contract.actions import Entry, Result
from clusterkit.runtime.contract.attempts import State
from clusterkit.runtime.contract.task_listing import Description
from clusterkit.runtime.errors import BadInputError
from clusterkit.runtime.monitor import task_ids, task_info
from clusterkit.runtime.monitor.durations import duration
from clusterkit.runtime.monitor.flower import elements, jobs
from clusterkit.runtime.monitor.flower.actions import TONES, Action, ActionPage
from clusterkit.runtime.monitor.flower.api import HISTORY
from clusterkit.runtime.monitor.history.acts import Reporter
from clusterkit.runtime.monitor.history.queries import Filter, HistoryError
from clusterkit.runtime.monitor.history.tasks import Task
from clusterkit.runtime.monitor.queues.health import list_names
from clusterkit.runtime.monitor.revoking import EFFECT, KILL_EFFECT, Revoker, Target
from clusterkit.runtime.util.plurals import counted

#: The most tasks that a confirmation or an entry of the audit log lists.
LISTED: Final = 50
#: Seconds to wait until the history has an action, so that the lists agree with its message.
_RECORDING: Final = 5.0
#: Percent of a timeline that keeps a short run visible.
_THINNEST: Final = 0.8


class TaskView(ActionPage):
    """A page that shows tasks of the history, and revokes them."""

    tab, tones = "Tasks", TONES
    _step = ""

    @staticmethod
    def age(started: str) -> str:
        """Return the time since ``started``, which is in ISO 8601."""
        return duration(max(round(time.time() - datetime.fromisoformat(started).timestamp()), 0))

    def selected(self, *path: str) -> list[str]:
        """Return the ids of the tasks that the form acts on."""
        return list(path)

    def identify(self, ids: Sequence[str]) -> tuple[str, tuple[str, ...]]:
        """Return words for the tasks in a message, and a line for each of the first in a confirmation."""
        lines, names = dict(zip(ids[:LISTED], ids, strict=False)), set()
        with contextlib.suppress(HistoryError):
            for task in HISTORY.tasks(ids):
                names.add(task.name)
                if task.id in lines:
                    lines[task.id] = (
                        f"{task.name}({elements.arguments(task.args, task.kwargs)[:200]}) {task.id}"
                    )
        named = list_names(sorted(filter(None, names)))
        if len(ids) == 1:
            return f"{named or 'Task'} {task_ids.shorten(ids[0])}", tuple(lines.values())
        more = [f"and {len(ids) - LISTED:,} more"] if len(ids) > LISTED else []
        return counted(len(ids), "task") + (f" of {named}" if named else ""), (*lines.values(), *more)

    def revocation(self, ids: Sequence[str], verb: str = "revoke") -> Action:
        """Describe a revoke, or with that ``verb`` a terminate. This blocks."""
        subject, items = self.identify(ids)
        which = "this task" if len(ids) == 1 else f"these {len(ids):,} tasks"
        command = verb, "task", *(ids if len(ids) <= LISTED else [f"count={len(ids)}"])
        detail = EFFECT if verb == "revoke" else KILL_EFFECT
        return Action(verb, command, f"{verb.capitalize()} {which}?", detail, subject, items=items)

    def act(self, entry: Entry, *path: str) -> Result:
        """Revoke or terminate the selected tasks."""
        return self.revoke(entry, Target(self.selected(*path), entry.subject))

    def revoke(self, entry: Entry, target: Target) -> Result:
        """Carry out the revoke or terminate ``entry``."""
        terminate = entry.verb == "terminate"
        revoker = Revoker(self.capp, self.site.store, _recorded, terminate, partial(setattr, self, "_step"))
        return self.reported(entry, lambda reporter: revoker.revoke(target, reporter).result)

    def progress(self, entry: Entry) -> tuple[str, float | None]:
        """Add the step that a revoke has reached."""
        text, share = super().progress(entry)
        return f"{text} {self._step}".rstrip(), share

    def reported(self, entry: Entry, act: Callable[[Reporter], Result]) -> Result:
        """Return the result of ``act``, once this monitor's history has what it has reported."""
        with Reporter(partial(jobs.connected, self.capp, self.site.admin_file), entry.act()) as reporter:
            result = act(reporter)
        deadline = time.monotonic() + _RECORDING
        with contextlib.suppress(HistoryError):
            while not reporter.is_in(HISTORY) and time.monotonic() < deadline:
                time.sleep(0.1)
        return result._replace(message=f"{result.message} {reporter.warning}".rstrip())


class TaskPage(TaskView):
    """Shows `task_info.describe`. The Tasks page handles the Retry button."""

    name, path, is_live = "task", "/task/(.+)", True
    action_timeout = 5.0  # a terminate can take longer

    @staticmethod
    def timeline(task: Description) -> list[list[tuple[str, float, float]]]:
        """Return the segments of each attempt's bar, on one scale: its wait, and then its run."""
        rows, end = [], 0.0
        for attempt in task["attempts"]:
            moment = attempt["started"] or attempt["ended"]
            wait, run = attempt["wait"] or 0, attempt["seconds"] or 0
            started = datetime.fromisoformat(moment).timestamp() if moment else time.time()
            if attempt["state"] == task["state"] == State.STARTED:
                run = max(time.time() - started, 0)
            # These times are whole seconds, so a retry can seem to begin before the end of its cause.
            begin = max(started - wait, end)
            end = begin + wait + run
            rows.append([("dim", begin, wait), (task_info.sign(attempt["state"])[1], begin + wait, run)])
        first = rows[0][0][1] if rows else 0
        scale = (100 - _THINNEST) / (end - first or 1)
        return [
            [(colour, (start - first) * scale, seconds * scale + _THINNEST) for colour, start, seconds in row]
            for row in rows
        ]

    async def contents(self, *path: str) -> dict[str, Any]:
        """Return the description of the task. A shortened id redirects to the whole id."""
        return await asyncio.to_thread(self._contents, path[0])

    def _contents(self, task_id: str) -> dict[str, object]:
        """Return the `task`, and a `history_error` or the Unix time of its `last_event` (0 if none)."""
        try:
            task = self._describe(task_id)
            if _is_unmatched(task):
                matches = (match.id for match in HISTORY.search(Filter(text=task_id)))
                task = self._describe(task_ids.expand(task_id, matches))
            recorded = HISTORY.task(task["id"])
        except HistoryError as error:
            task = task_info.describe(self.site.store, self.site.file, task_id)
            task["notes"].append(f"Only the result store was read: {error}.")
            return {"task": task, "history_error": str(error)}
        values: dict[str, object] = {"task": task, "last_event": recorded.updated if recorded else 0}
        return values if task["id"] == task_id else values | {"redirect": [task["id"]]}

    def _describe(self, task_id: str) -> Description:
        try:
            return task_info.describe(self.site.store, self.site.file, task_id, HISTORY)
        except RedisError:
            return task_info.describe(None, self.site.file, task_id, HISTORY)

    def _is_shortened(self, task_id: str) -> bool:
        with contextlib.suppress(HistoryError):
            return _is_unmatched(self._describe(task_id))
        return _is_unmatched(task_info.describe(self.site.store, self.site.file, task_id))

    async def action(self, *path: str) -> Action:
        """Describe the revoke. Refuse a shortened id, which no worker would match with its task."""
        if task_ids.is_short(path[0]) and await asyncio.to_thread(self._is_shortened, path[0]):
            raise BadInputError(
                f"nothing was revoked, because the ID {path[0]} looks shortened", next_step="use the whole ID"
            )
        verb = "terminate" if self.get_body_argument("terminate", "") else "revoke"
        return await asyncio.to_thread(self.revocation, path, verb)


def _recorded(ids: Sequence[str]) -> list[Task]:
    with contextlib.suppress(HistoryError):  # the store still knows the finished tasks
        return HISTORY.tasks(ids)
    return []


def _is_unmatched(task: Description) -> bool:
    """Return whether the task's id looks shortened, and nothing is known under that id."""
    return task["state"] == State.UNKNOWN and not task["action"]
