"""The Task page, and what it shares with the list of tasks."""

from __future__ import annotations

import asyncio
import contextlib
import time
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final

from amqp.exceptions import AMQPError
from kombu.exceptions import OperationalError

from clusterkit.runtime.contract.attempts import State
from clusterkit.runtime.errors import BadInputError, ClusterUnreachableError
from clusterkit.runtime.monitor import task_ids, task_info, timetable
from clusterkit.runtime.monitor.durations import duration
from clusterkit.runtime.monitor.flower.api import HISTORY
from clusterkit.runtime.monitor.flower.page import Action, Page
from clusterkit.runtime.monitor.history.queries import Filter, HistoryError

if TYPE_CHECKING:
    from clusterkit.runtime.contract.task_listing import Description

REVOKE_DETAIL: Final = (
    "Workers discard a revoked task instead of starting it, which fails its chord. A task that is already"
    " running continues. This cannot be undone."
)


class TaskView(Page):
    """A page that shows tasks of the history, and revokes them."""

    sign = staticmethod(task_info.sign)
    relative = staticmethod(timetable.relative)

    @staticmethod
    def age(started: str) -> str:
        """Return the time since ``started``, which is in ISO 8601."""
        return duration(max(round(time.time() - datetime.fromisoformat(started).timestamp()), 0))

    def selected(self, *path: str) -> list[str]:
        """Return the ids of the tasks that the form acts on."""
        return list(path)

    def calls(self, ids: list[str]) -> tuple[str, ...]:
        """Return a line that identifies each task, for a confirmation."""
        lines = dict(zip(ids, ids, strict=True))
        with contextlib.suppress(HistoryError):
            for task in filter(None, map(HISTORY.task, ids)):
                lines[task.id] = f"{task.name} {task_info.arguments(task.args, task.kwargs)} {task.id}"
        return tuple(lines.values())

    async def act(self, *path: str) -> str:
        """Revoke the selected tasks."""
        terminate = bool(path and self.get_body_argument("terminate", ""))
        try:
            await asyncio.to_thread(self.capp.control.revoke, self.selected(*path), terminate=terminate)
        except (OSError, AMQPError, OperationalError) as error:
            raise ClusterUnreachableError(
                f"the broker is not responding: {error!r}", next_step="check clusterkit cluster status"
            ) from error
        return "The revoke was sent to the workers."


class TaskPage(TaskView):
    """Shows `task_info.describe`. The Tasks page handles the Retry button."""

    name, path, is_live = "task", "/task/(.+)", True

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
        return task_info.describe(self.site.store, self.site.file, task_id, HISTORY)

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
        items = await asyncio.to_thread(self.calls, list(path))
        if self.get_body_argument("terminate", ""):
            detail = (
                "The task is killed if its pool allows that, and is not retried. It may leave work half done."
            )
            return Action(
                ("terminate", "task", *path), "Terminate this task?", "Terminate", detail, items=items
            )
        return Action(("revoke", "task", *path), "Revoke this task?", "Revoke", REVOKE_DETAIL, items=items)


def _is_unmatched(task: Description) -> bool:
    """Return whether the task's id looks shortened, and nothing is known under that id."""
    return task["state"] == State.UNKNOWN and not task["action"]
