"""The Tasks page, whose variables `clusterkit task search` prints too."""

from __future__ import annotations

import asyncio
import re
import time
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlencode

from redis.exceptions import RedisError

from clusterkit.runtime.contract.attempts import State
from clusterkit.runtime.errors import BadInputError, ClusterkitError
from clusterkit.runtime.monitor import task_info
from clusterkit.runtime.monitor.flower.api import HISTORY
from clusterkit.runtime.monitor.flower.page import Action
from clusterkit.runtime.monitor.flower.task import REVOKE_DETAIL, TaskView
from clusterkit.runtime.monitor.history import results
from clusterkit.runtime.monitor.history.queries import Filter, HistoryError
from clusterkit.runtime.monitor.queues.dead_message import Selection

if TYPE_CHECKING:
    from clusterkit.runtime.contract.task_listing import Gap, Listing

#: A key of `tasks.VIEWS` -> the name of its view.
_VIEWS: Final = {
    "": "All",
    "WAITING": "Waiting",
    "DELAYED": "Delayed",
    "RETRY": "Retrying",
    "RECEIVED": "Received",
    "STARTED": "Running",
    "FAILURE": "Failed",
    "SUCCESS": "Succeeded",
    "REVOKED": "Revoked",
    "IGNORED": "Ignored",
    "UNKNOWN": "Unknown",
}
_FILTERS: Final = ("search", "state", "name", "queue", "worker", "since", "until")
_PAGE_SIZE: Final = 50
_MAX_LISTED: Final = 1_000
_MAX_COUNTED: Final = 100_000


class TasksPage(TaskView):
    """Searches the history, and revokes the selected tasks."""

    name = "tasks"
    path = "/tasks"
    views = _VIEWS

    @property
    def filters(self) -> dict[str, str]:
        """The URL's filters. A view's name becomes its state, and a Unix time becomes UTC."""
        filters = {name: self.get_query_argument(name, "") for name in _FILTERS}
        states = {view.upper(): state for state, view in _VIEWS.items()}
        filters["state"] = states.get(filters["state"].upper(), filters["state"].upper())
        for name in ("since", "until"):
            if re.fullmatch(r"\d{10}(\.\d+)?", filters[name]):
                filters[name] = _utc(float(filters[name]))
        return filters

    def link(self, **changes: object) -> str:
        """Return the URL of this page with changed filters."""
        values = self.filters | {"limit": self.get_query_argument("limit", "")} | changes
        query = urlencode({name: value for name, value in values.items() if value})
        return f"{self.reverse_url(self.name)}?{query}"

    async def contents(self, *_: str) -> dict[str, Any]:
        """Return the `listing` (docs/reference/pages.md) and `gaps`, or a `refusal` or `history_error`."""
        values = {"queues": self.site.file.queues, "names": [], "refusal": "", "history_error": ""}
        try:
            values["names"] = await asyncio.to_thread(HISTORY.names)
            listing, gaps = await asyncio.to_thread(self._listing)
        except BadInputError as error:
            return values | {"listing": None, "refusal": f"{error}; {error.next_step}"}
        except HistoryError as error:
            return values | {"listing": None, "history_error": str(error)}
        return values | {"listing": listing, "gaps": gaps}

    def _filter(self) -> Filter:
        filters = self.filters
        if filters["state"] not in {*_VIEWS, *State}:
            views = ", ".join(_VIEWS.values()).lower()
            raise BadInputError(f"there is no state {filters['state']!r}", next_step=f"use one of {views}")
        period = Selection().between(filters["since"], filters["until"], ("since", "until"))
        if period.since and period.since == period.until:
            raise BadInputError(
                "the period is empty, because a date means its midnight", next_step="choose a later until"
            )
        return Filter(
            text=filters["search"],
            name=filters["name"],
            queue=filters["queue"],
            state=filters["state"],
            node=filters["worker"],
            since=period.since.timestamp() if period.since else None,
            until=period.until.timestamp() if period.until else None,
        )

    def _number(self, name: str, default: int) -> int:
        text = self.get_query_argument(name, str(default))
        if not re.fullmatch("[1-9][0-9]{0,8}", text):
            raise BadInputError(f"{name} {text!r} is invalid", next_step="use a positive number")
        return int(text)

    def _listing(self) -> tuple[Listing, list[Gap]]:
        wanted = self._filter()
        limit = min(self._number("limit", _PAGE_SIZE), _MAX_LISTED)
        page = self._number("page", 1)
        tasks = HISTORY.search(wanted, limit + 1, (page - 1) * limit)
        has_more = len(tasks) > limit
        del tasks[limit:]
        total = HISTORY.count(wanted, _MAX_COUNTED) if has_more or page > 1 else len(tasks)
        gaps = [
            gap for gap in HISTORY.gaps(wanted.since or 0) if not wanted.until or gap.since < wanted.until
        ]
        warnings = [gap.warning for gap in gaps]
        try:
            results.refresh(self.site.store, tasks)
        except RedisError:
            warnings.append("The result store does not answer, so a revoked task may be shown as waiting.")
        coverage = HISTORY.coverage()
        complete_since = coverage.complete_since(wanted.state)
        reaches_back = not has_more or any(task.updated <= complete_since for task in tasks)
        if reaches_back and max(coverage.since, wanted.since or 0) < complete_since:
            warnings.append(
                f"Tasks that ended before {_utc(complete_since)} UTC may be missing: old tasks were deleted"
                " early to save disk space, successes first. To keep more, raise history_max_mib."
            )
        listing: Listing = {
            "tasks": [task_info.listed(task) for task in tasks],
            "total": total,
            "summary": self._summary(wanted, total),
            "history_since": task_info.iso_time(complete_since) or "",
            "warnings": warnings,
            "page": page,
            "has_more": has_more,
        }
        return listing, gaps

    def _summary(self, wanted: Filter, total: int) -> str:
        """Return a sentence that compares the number of matches with the broker's count."""
        listed = f"At least {total:,}" if total == _MAX_COUNTED else f"{total:,}"
        if wanted.state not in {"WAITING", "DELAYED", "RETRY"}:
            return f"{listed} {'task' if total == 1 else 'tasks'}."
        is_waiting = wanted.state == "WAITING"
        count = self._in_broker(wanted.queue, is_delayed=not is_waiting)
        if count is None:
            return f"{listed} listed. The broker's count is unknown."
        summary = f"{listed} listed of {count:,} {'waiting' if is_waiting else 'delayed'} in the broker."
        if wanted.state == "RETRY":
            return f"{summary} The broker counts a retry among the delayed tasks until it is due."
        is_comparable = wanted == Filter(state=wanted.state, queue=wanted.queue if is_waiting else "")
        if not is_comparable or total in {count, _MAX_COUNTED}:
            return summary
        if total < count:
            return f"{summary} Its count is a few seconds old, and includes retries and unannounced tasks."
        return f"{summary} Its count is a few seconds old, and omits tasks that were purged or moved."

    def _in_broker(self, queue: str, *, is_delayed: bool) -> int | None:
        """Return the broker's count of all delayed tasks, or of those ready in ``queue`` ("" for all)."""
        try:
            overview = self.site.cached(self.site.queues)
        except (ClusterkitError, RedisError):
            return None
        if is_delayed:
            return int(overview["delayed"])
        counts = [listed["ready"] for listed in overview["queues"] if queue in {"", listed["name"]}]
        return sum(counts) if counts and None not in counts else None

    def selected(self, *_: str) -> list[str]:
        """Return the id on the row's button that was pressed, or else the checked ids."""
        field = "only" if "only" in self.request.body_arguments else "id"
        return list(self.get_body_arguments(field, strip=False))

    async def action(self, *_: str) -> Action:
        """Describe the revoke, and each of its tasks."""
        ids = self.selected()
        if not ids:
            raise BadInputError("no task is selected", next_step="check the tasks to revoke")
        question = "Revoke this task?" if len(ids) == 1 else f"Revoke these {len(ids):,} tasks?"
        items = await asyncio.to_thread(self.calls, ids)
        return Action(("revoke", "task", *ids), question, "Revoke", REVOKE_DETAIL, items=items)


def _utc(seconds: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(seconds))
