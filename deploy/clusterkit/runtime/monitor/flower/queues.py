"""The page that shows the task queues, and lets an administrator pause and resume them."""

from __future__ import annotations

import asyncio
from typing import Any

from clusterkit.runtime.monitor.flower import trends
from clusterkit.runtime.monitor.flower.controls import PauseForm


class QueuesPage(PauseForm):
    """Serves the page, and handles its Pause and Resume buttons."""

    name, path, tab, is_live = "queues", "/queues", "Queues", True

    async def contents(self, *_: str) -> dict[str, Any]:
        """Return `queue_overview.read`, and the queues' `trends`."""
        overview = await asyncio.to_thread(self.site.current_queues)
        read = trends.Trends(tuple(self.site.file.queues))
        return overview | {"trends": await asyncio.to_thread(self.site.cached, read, trends.FRESH)}
