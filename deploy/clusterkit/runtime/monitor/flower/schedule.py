"""The page that lists the periodic tasks, and lets an administrator run one now."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any, Final

from clusterkit.runtime.contract.task_listing import ListedTask
from clusterkit.runtime.monitor import task_info, timetable
from clusterkit.runtime.monitor.flower.api import HISTORY
from clusterkit.runtime.monitor.flower.controls import RunForm
from clusterkit.runtime.monitor.history.queries import Filter, HistoryError

#: The runs that are shown of an entry, and the tasks of its name that are searched for them.
_RUNS: Final = 8
_SEARCHED: Final = 50


class SchedulePage(RunForm):
    """Serves the page, and handles its Run now buttons."""

    name, path, tab, is_live = "schedule", "/schedule", "Schedule", True

    async def contents(self, *_: str) -> dict[str, Any]:
        """Return the active scheduler's report, and the `runs` of each entry, newest first."""
        return await asyncio.to_thread(self._contents)

    def _contents(self) -> dict[str, Any]:
        report, runs = timetable.read(self.site.store), {}
        with contextlib.suppress(HistoryError):  # the banner reports it
            for entry in report["entries"]:
                runs[entry["name"]] = _runs(entry["last_id"])
        return report | {"runs": runs}


def _runs(last_id: str) -> list[ListedTask]:
    """Return the latest tasks with the name and arguments of a run. No message names its entry."""
    if not last_id or not (last := HISTORY.task(last_id)):
        return []
    tasks = {task.id: task for task in (last, *HISTORY.search(Filter(name=last.name), _SEARCHED))}
    runs = [task for task in tasks.values() if (task.args, task.kwargs) == (last.args, last.kwargs)]
    runs.sort(key=lambda task: task.sent or task.updated, reverse=True)
    return [task_info.listed(task) for task in runs[:_RUNS]]
