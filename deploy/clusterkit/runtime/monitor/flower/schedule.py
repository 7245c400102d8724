"""The page that lists the periodic tasks, and lets an administrator run one now."""

from __future__ import annotations

import asyncio
from typing import Any

from clusterkit.runtime.monitor import timetable
from clusterkit.runtime.monitor.flower.page import Action, Page


class SchedulePage(Page):
    """Serves the page, and handles its Run now buttons."""

    name, path, tab, is_live = "schedule", "/schedule", "Schedule", True
    relative = staticmethod(timetable.relative)

    async def contents(self, *_: str) -> dict[str, Any]:
        """Return the active scheduler's report."""
        return await asyncio.to_thread(timetable.read, self.site.store)

    async def action(self, *_: str) -> Action:
        """Describe one extra run of an entry."""
        name, detail = self.get_body_argument("entry", strip=False), "Its next scheduled run stays as it is."
        return Action(("schedule", "run", name), f"Run {name} now?", "Run now", detail)

    async def act(self, *_: str) -> str:
        """Ask the scheduler to send the entry's task."""
        name = self.get_body_argument("entry", strip=False)
        return f"Sent {name} as task {await asyncio.to_thread(timetable.run, self.site.admin_store, name)}."
