"""The Task page. It takes the address of Flower's own, so every link to a task leads here."""

from __future__ import annotations

import asyncio
from typing import Any

from amqp.exceptions import AMQPError
from kombu.exceptions import OperationalError

from clusterkit.runtime._store import history, task_info
from clusterkit.runtime._util import task_ids
from clusterkit.runtime.errors import BadInputError, ClusterUnreachableError
from clusterkit.runtime.services.flower.page import Action, Page


class TaskPage(Page):
    """Shows `task_info.describe`, and revokes the task. The Failures page handles the Retry button."""

    name, path, is_live = "task", "/task/(.+)", True
    sign = staticmethod(task_info.sign)

    async def contents(self, *path: str) -> dict[str, Any]:
        """Return the description of the task. A shortened id redirects to the whole id."""
        task = await self._describe(path[0])
        if task["state"] != task_info.UNKNOWN:
            return {"task": task}
        recorded = await asyncio.to_thread(history.recorded_ids, self.site.store)
        whole = task_ids.expand(path[0], [*recorded, *map(str, self.application.events.state.tasks.data)])
        if whole == path[0]:
            return {"task": task, "is_live": False}  # each update would read all the ids again
        return {"task": await self._describe(whole), "redirect": [whole]}

    async def _describe(self, task_id: str) -> dict[str, Any]:
        site = self.site
        return await asyncio.to_thread(task_info.describe, site.store, site.file, task_id, self._events)

    def _events(self, task_id: str) -> dict[str, Any]:
        # Through `data`, because a lookup in the cache would change the order in which Flower forgets tasks.
        task = self.application.events.state.tasks.data.get(task_id)
        return (
            {**vars(task), "state": task.state, "hostname": task.worker and task.worker.hostname}
            if task
            else {}
        )

    async def action(self, *path: str) -> Action:
        """Describe the revoke. Refuse a shortened id, which no worker would match with its task."""
        if task_ids.is_short(path[0]) and (await self._describe(path[0]))["state"] == task_info.UNKNOWN:
            raise BadInputError(
                f"nothing was revoked, because the ID {path[0]} looks shortened", next_step="use the whole ID"
            )
        if self.get_body_argument("terminate", ""):
            detail = (
                "The task is killed if its pool allows that, and is not retried. It may leave work half done."
            )
            return Action(("terminate", "task", *path), f"Terminate task {path[0]}?", "Terminate", detail)
        detail = (
            "Workers discard the task instead of starting it, which fails its chord. This cannot be undone."
        )
        return Action(("revoke", "task", *path), f"Revoke task {path[0]}?", "Revoke", detail)

    async def act(self, *path: str) -> str:
        """Revoke the task."""
        terminate = bool(self.get_body_argument("terminate", ""))
        try:
            await asyncio.to_thread(self.capp.control.revoke, path[0], terminate=terminate)
        except (OSError, AMQPError, OperationalError) as error:
            raise ClusterUnreachableError(
                f"the broker is not responding: {error!r}", next_step="check clusterkit cluster status"
            ) from error
        return "The revoke was sent to the workers."
