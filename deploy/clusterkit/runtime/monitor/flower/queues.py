"""The page that shows the task queues, and lets an administrator pause and resume them."""

from __future__ import annotations

import asyncio
from typing import Any, ClassVar

from clusterkit.runtime.monitor.flower.controls import PauseForm
from clusterkit.runtime.monitor.queues import overview


class QueuesPage(PauseForm):
    """Serves the page, and handles its Pause and Resume buttons."""

    name, path, tab, is_live = "queues", "/queues", "Queues", True
    numbers, shown = overview.NUMBERS, staticmethod(overview.shown)
    #: A number -> the filters of its tasks. Unacknowledged tasks are in two views, Received and Running.
    filters: ClassVar = {
        **{key: {"state": "waiting"} for key in ("ready", "wait", "empty_in")},
        **{key: {"since": "1m"} for key in ("in_rate", "out_rate")},
        "running": {"state": "running"},
        "unacknowledged": {"state": "received"},
        "deferred": {"state": "delayed"},
    }

    async def contents(self, *_: str) -> dict[str, Any]:
        """Return `overview.read`."""
        return await asyncio.to_thread(self.site.cached, self.site.queues)
