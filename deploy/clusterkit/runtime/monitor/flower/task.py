"""The Task page, and what it shares with the list of tasks."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import time
from typing import TYPE_CHECKING, Any, Final

from amqp.exceptions import AMQPError
from kombu.exceptions import OperationalError
from redis.exceptions import RedisError

from clusterkit.runtime.core.store import history
from clusterkit.runtime.errors import BadInputError, ClusterkitError, ClusterUnreachableError
from clusterkit.runtime.monitor import task_ids, task_info, timetable
from clusterkit.runtime.monitor.flower.api import HISTORY, flower_fields
from clusterkit.runtime.monitor.flower.page import Action, Page
from clusterkit.runtime.monitor.history.queries import MAX_LAG, Filter, HistoryError
from clusterkit.runtime.monitor.history.tasks import IN_BROKER

if TYPE_CHECKING:
    from clusterkit.runtime.monitor.history.tasks import Task

REVOKE_DETAIL: Final = (
    "Workers discard a revoked task instead of starting it, which fails its chord. A task that is already"
    " running continues. This cannot be undone."
)


class TaskView(Page):
    """A page that shows tasks of the history, and revokes them."""

    sign = staticmethod(task_info.sign)
    relative = staticmethod(timetable.relative)

    def in_broker(self, queue: str, *, is_delayed: bool) -> int | None:
        """Return the broker's count of all delayed tasks, or of those ready in ``queue`` ("" for all)."""
        try:
            overview = self.site.cached(self.site.queues)
        except (ClusterkitError, RedisError):
            return None
        if is_delayed:
            return int(overview["delayed"])
        counts = [listed["ready"] for listed in overview["queues"] if queue in {"", listed["name"]}]
        return sum(counts) if counts and None not in counts else None

    def reported(self, task: Task) -> dict[str, Any]:
        """Return a task as `task_info` takes it. A purge sends no event, but an empty queue reveals it."""
        fields = flower_fields(task) | {"attempts": task.attempts}
        is_delayed = (task.due or 0) > time.time()
        arrived = task.updated if is_delayed else max(task.updated, task.due or 0)
        if task.attempts and task.attempts[-1]["state"] == "REPLACED" and not task.resent:
            fields["state"] = "IGNORED"  # as in the result store; no message has this id yet
        elif task.state in IN_BROKER and arrived < time.time() - MAX_LAG:
            fields["uncertain"] |= self.in_broker(task.queue, is_delayed=is_delayed) == 0
        return fields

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
    """Shows `task_info.describe`. The Failures page handles the Retry button."""

    name, path, is_live = "task", "/task/(.+)", True

    async def contents(self, *path: str) -> dict[str, Any]:
        """Return the description of the task. A shortened id redirects to the whole id."""
        values = await asyncio.to_thread(self._describe, path[0])
        if not _is_unmatched(values["task"]):
            return values
        whole = await asyncio.to_thread(self._expand, path[0])
        if whole == path[0]:
            return values | {"is_live": False}  # each update would read all the ids again
        return await asyncio.to_thread(self._describe, whole) | {"redirect": [whole]}

    def _expand(self, short_id: str) -> str:
        known = history.recorded_ids(self.site.store)
        with contextlib.suppress(HistoryError):  # `_describe` reports it
            known += [task.id for task in HISTORY.search(Filter(text=short_id))]
        return task_ids.expand(short_id, known)

    def _describe(self, task_id: str) -> dict[str, Any]:
        """Return the `task`, and a `history_error` or the Unix time of its `last_event` (0 if none)."""
        describe = functools.partial(task_info.describe, self.site.store, self.site.file, task_id)
        try:
            task = describe(self._events)
            children = HISTORY.children([task_id])[task_id]
            recorded = HISTORY.task(task_id)
            if recorded and recorded.updated <= HISTORY.coverage().pruned:
                task["notes"].append(
                    "Other tasks of this age were deleted, so its parent and children may be missing."
                )
        except HistoryError as error:
            task = describe()
            task["notes"].append(f"Only the result store was read: {error}.")
            return {"task": task, "history_error": str(error)}
        task["children"] = task["children"] or children[: task_info.MAX_CHILDREN]
        return {"task": task, "last_event": recorded.updated if recorded else 0}

    def _events(self, task_id: str) -> dict[str, Any]:
        task = HISTORY.task(task_id)
        return self.reported(task) if task else {}

    async def action(self, *path: str) -> Action:
        """Describe the revoke. Refuse a shortened id, which no worker would match with its task."""
        if task_ids.is_short(path[0]) and _is_unmatched(
            (await asyncio.to_thread(self._describe, path[0]))["task"]
        ):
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


def _is_unmatched(task: dict[str, Any]) -> bool:
    """Return whether the task's id looks shortened, and nothing is known under that id."""
    return bool(task["state"] == task_info.UNKNOWN and task_ids.is_short(task["id"]) and not task["name"])
