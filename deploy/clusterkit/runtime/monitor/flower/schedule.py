"""The page that lists the periodic tasks, and lets an administrator run one now."""

from __future__ import annotations

import asyncio
from typing import Any

from clusterkit.runtime.monitor import timetable
from clusterkit.runtime.monitor.flower.controls import RunForm


class SchedulePage(RunForm):
    """Serves the page, and handles its Run now buttons."""

    name, path, tab, is_live = "schedule", "/schedule", "Schedule", True

    async def contents(self, *_: str) -> dict[str, Any]:
        """Return the active scheduler's report."""
        return await asyncio.to_thread(timetable.read, self.site.store)
