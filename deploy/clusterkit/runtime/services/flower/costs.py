"""The page that shows the time, CPU time and memory growth of each task name."""

from __future__ import annotations

import asyncio
from typing import Any

from clusterkit.runtime._queues import costs
from clusterkit.runtime.services.flower.page import Page


class CostsPage(Page):
    """Serves the page. The query argument `sort` names a column."""

    name, path, tab, is_live = "costs", "/costs", "Costs", True
    numbers, shown = costs.NUMBERS, staticmethod(costs.shown)

    async def contents(self, *_: str) -> dict[str, Any]:
        """Return the table."""
        reports = await asyncio.to_thread(self.site.cached, self.site.reports)
        return costs.table(reports, self.get_query_argument("sort", "time"))
