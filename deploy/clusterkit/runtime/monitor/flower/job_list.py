"""The page that lists the named jobs of `submit_many`. The Tasks page handles its buttons."""

from __future__ import annotations

import asyncio
from typing import Any, Final

from clusterkit.runtime.core.store import named_jobs
from clusterkit.runtime.monitor import job_progress
from clusterkit.runtime.monitor.flower.api import HISTORY
from clusterkit.runtime.monitor.flower.page import Page
from clusterkit.runtime.monitor.history.queries import HistoryError

_LISTED: Final = 50


class JobsPage(Page):
    """Shows the progress of the latest jobs."""

    name, path, tab, is_live = "jobs", "/jobs", "Jobs", True

    async def contents(self, *_: str) -> dict[str, Any]:
        """Return the `jobs`, each a `job_progress.Progress`, and `warnings`, or a `history_error`."""
        return await asyncio.to_thread(self._contents)

    def _contents(self) -> dict[str, Any]:
        records = named_jobs.latest(self.site.store, _LISTED + 1)
        try:
            jobs = [job_progress.read(self.site.store, HISTORY, job) for job in records[:_LISTED]]
            starts = [job["started"] for job in jobs if job["is_open"]]
            warnings = [gap.warning for gap in HISTORY.gaps(min(starts))] if starts else []
        except HistoryError as error:
            return {"history_error": str(error)}
        return {"jobs": jobs, "has_more": len(records) > _LISTED, "warnings": warnings, "history_error": ""}
