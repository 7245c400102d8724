"""The page on which administrators read who did what to tasks and queues."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

from redis.exceptions import RedisError

from clusterkit.runtime.monitor.flower.actions import TONES
from clusterkit.runtime.monitor.flower.api import HISTORY
from clusterkit.runtime.monitor.flower.page import Page
from clusterkit.runtime.monitor.history.queries import HistoryError
from clusterkit.runtime.monitor.task_info import iso_time


class AuditPage(Page):
    """Lists the actions in the result store, to which every monitor and some commands add their own."""

    name, path, tab, is_restricted, is_live = "audit", "/audit", "Audit", True, True

    @staticmethod
    def colour(outcome: str) -> str:
        """Return the colour of the badge of an `Entry.label`."""
        return (
            TONES[outcome][1] if outcome in TONES else {"ok": "green", "started": "blue"}.get(outcome, "red")
        )

    async def contents(self, *_: str) -> dict[str, Any]:
        """Return the newest actions that have each word of `search`, or concern that task, newest first."""
        return await asyncio.to_thread(self._contents, self.get_query_argument("search", ""))

    def _contents(self, search: str) -> dict[str, Any]:
        warning = ""
        try:
            entries = self.site.journal.recent()
        except RedisError:
            entries = self.site.journal.unsent()
            warning = (
                "The result store does not answer. These are only the actions that wait on this monitor."
            )
        of_task: set[str] = set()  # the entry of a large action does not list its tasks
        with contextlib.suppress(HistoryError):
            of_task.update(act.action for act in HISTORY.acts(search))
        actions = []
        for entry in entries:
            action = {
                "id": entry.id,
                "time": iso_time(entry.started, "seconds") or "",
                "who": entry.who,
                "command": " ".join(f'"{word}"' if " " in word or not word else word for word in entry.words),
                "outcome": entry.label,
                "message": entry.message,
            }
            text = " ".join(action.values()).casefold()
            if entry.id in of_task or all(word in text for word in search.casefold().split()):
                actions.append(action)
        return {"actions": actions, "search": search, "warning": warning}
