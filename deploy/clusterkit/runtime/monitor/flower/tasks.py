"""The Tasks page, whose variables `clusterkit task search` prints too."""

from __future__ import annotations

import asyncio
import contextlib
import math
import re
import threading
import time
import uuid
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Final

from redis.exceptions import RedisError

from clusterkit.runtime.contract import counters
from clusterkit.runtime.contract.attempts import State
from clusterkit.runtime.errors import BadInputError, ClusterkitError
from clusterkit.runtime.monitor import task_info
from clusterkit.runtime.monitor.flower.api import HISTORY
from clusterkit.runtime.monitor.flower.jobs import Job, lengths
from clusterkit.runtime.monitor.flower.page import Action
from clusterkit.runtime.monitor.flower.task import REVOKE_DETAIL, TaskView
from clusterkit.runtime.monitor.history import results
from clusterkit.runtime.monitor.history.queries import Filter, HistoryError
from clusterkit.runtime.monitor.queues.dead_message import Selection
from clusterkit.runtime.util.plurals import counted

if TYPE_CHECKING:
    from celery import Celery

    from clusterkit.runtime.contract.cluster_file import ClusterFile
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
#: The filters without a field of their own, which links set -> how the page describes them.
_LINKED: Final = {
    "worker": "On the node",
    "release": "Of the release",
    "error": "With the error",
    "failed_since": "Failed since",
    "failed_until": "Failed before",
}
_FILTERS: Final = ("search", "state", "name", "queue", "since", "until", "rerun", *_LINKED)
_PAGE_SIZE: Final = 50
_MAX_LISTED: Final = 1_000
#: The most tasks that are counted in the open view or confirmed at once, and counted in another view.
_MAX_COUNTED, _MAX_IN_VIEW = 100_000, 10_000
#: The error groups on the page and in a confirmation.
_GROUPS: Final = 20
#: Seconds for which a finished job is shown.
_JOB_SHOWN: Final = 600
#: The latest jobs that wait for their confirmation, by the form's field `job`, and how many are kept.
_asked: Final[dict[str, Job]] = {}
_MAX_ASKED: Final = 10
_started: Final[list[Job]] = []
_EFFECTS: Final = {
    "retry": "Each is sent to its queue once. A chord that has already failed is not resumed: its callback"
    " and later steps will not run.",
    "drop": "Their messages are moved to a file on this host, from which clusterkit queue load can restore"
    " them.",
}


class TasksPage(TaskView):
    """Searches the history, and revokes, retries or drops tasks.

    The pressed button is named after the action. Its value is a task's id, or empty for the checked tasks.
    With the field `all`, a retry or drop applies to all matches.
    """

    name, path, is_live = "tasks", "/tasks", True
    views, linked, most_counted = _VIEWS, _LINKED, _MAX_IN_VIEW
    _job: Job | None = None

    @property
    def filters(self) -> dict[str, str]:
        """The URL's filters. A view's name becomes its state, and a Unix time becomes UTC."""
        filters = {name: self.get_query_argument(name, "") for name in _FILTERS}
        states = {view.upper(): state for state, view in _VIEWS.items()}
        filters["state"] = states.get(filters["state"].upper(), filters["state"].upper())
        for name in ("since", "until", "failed_since", "failed_until"):
            if re.fullmatch(r"\d{10}(\.\d+)?", filters[name]):
                rounded = math.ceil if name.endswith("until") else math.floor
                filters[name] = _utc(rounded(float(filters[name])))
        return filters

    def link(self, **changes: object) -> str:
        """Return the URL of this page with changed filters."""
        return self.tasks_url(**self.filters | {"limit": self.get_query_argument("limit", "")} | changes)

    async def contents(self, *_: str) -> dict[str, Any]:
        """Return the `listing` (docs/reference/pages.md) and `gaps`, or a `refusal` or `history_error`."""
        values: dict[str, Any] = {
            "queues": self.site.file.queues,
            "names": [],
            "refusal": "",
            "history_error": "",
        }
        _started[:] = [job for job in _started if not 0 < job.ended < time.time() - _JOB_SHOWN]
        jobs = [job.progress() for job in _started]
        values["jobs"] = [job for job in jobs if job["is_running"] or not job["is_ok"] or job is jobs[-1]]
        values["is_busy"] = any(job["is_running"] for job in jobs)
        try:
            values["names"] = await asyncio.to_thread(HISTORY.names)
            listing, gaps = await asyncio.to_thread(self._listing)
            if self.get_query_argument("format", "") != "json":  # the command does not print these
                values |= await asyncio.to_thread(self._totals)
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
        names = "failed_since", "failed_until"
        failed = Selection().between(filters["failed_since"], filters["failed_until"], names)
        return Filter(
            text=filters["search"],
            name=filters["name"],
            queue=filters["queue"],
            state=filters["state"],
            node=filters["worker"],
            since=period.since.timestamp() if period.since else None,
            until=period.until.timestamp() if period.until else None,
            release=filters["release"],
            error_class=filters["error"],
            rerun=bool(filters["rerun"]),
            failed_since=failed.since.timestamp() if failed.since else None,
            failed_until=failed.until.timestamp() if failed.until else None,
        )

    def _totals(self) -> dict[str, Any]:
        """Return the `counts` of the views. For failures, add their `groups` and what the broker keeps."""
        wanted = self._filter()
        counts = HISTORY.counts(wanted, _MAX_IN_VIEW)
        counts[""] = sum(counts.values())
        is_incident = wanted.error_class or wanted.failed_since or wanted.failed_until
        if wanted.state != "FAILURE" and (wanted.state or not is_incident):
            return {"counts": counts, "groups": [], "retryable": 0, "broker": None, "unkept": ""}
        broker = None
        with contextlib.suppress(ClusterkitError):  # the banner reports it
            broker = self.site.cached(_InBroker(self.capp, self.site.admin_file))
        return {
            "counts": counts,
            "groups": HISTORY.error_groups(wanted, _GROUPS),
            "retryable": HISTORY.count(replace(wanted, state="FAILURE", kept=True), _MAX_COUNTED),
            "broker": broker,
            "unkept": self._unkept(),
        }

    def _unkept(self) -> str:
        """Return why workers may not have kept the messages of failed tasks, or ""."""
        if self.site.file.stock:
            return "with `celery_settings: stock`, workers keep no failed tasks"
        try:
            return counters.unkept_failures(self.site.store)
        except RedisError:
            return "the result store does not answer, so it is unknown whether every node keeps failed tasks"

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
            results.refresh(self.site.store, tasks, HISTORY.gaps())
        except RedisError:
            warnings.append("The result store does not answer, so a task may be shown in an earlier state.")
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
        ready = [listed["ready"] for listed in overview["queues"] if queue in {"", listed["name"]}]
        counts = [overview["delayed"]] if is_delayed else ready
        return sum(counts) if counts and None not in counts else None

    def _pressed(self, button: str, checkbox: str) -> list[str]:
        task_id = self.get_body_argument(button, "", strip=False)
        return [task_id] if task_id else list(self.get_body_arguments(checkbox, strip=False))

    def selected(self, *_: str) -> list[str]:
        """Return the ids of the tasks to revoke."""
        return self._pressed("revoke", "id")

    async def action(self, *_: str) -> Action:
        """Describe the revoke, retry or drop, and its tasks."""
        verb = next((verb for verb in _EFFECTS if verb in self.request.body_arguments), "")
        if verb and self.get_body_argument("confirmed", ""):
            self.action_timeout, self.late_outcome = 1.0, ""  # the page shows the job's progress
            return Action(("failed", verb), "", "")
        if verb:
            try:
                return await asyncio.to_thread(self._ask, verb)
            except HistoryError as error:
                raise ClusterkitError(str(error), next_step=f"use clusterkit failed {verb}") from error
        ids = self.selected()
        if not ids:
            raise BadInputError("no unfinished task is selected", next_step="check the tasks to revoke")
        question = "Revoke this task?" if len(ids) == 1 else f"Revoke these {len(ids):,} tasks?"
        items = await asyncio.to_thread(self.calls, ids)
        return Action(("revoke", "task", *ids), question, "Revoke", REVOKE_DETAIL, items=items)

    def _ask(self, verb: str) -> Action:
        """Describe a retry or drop, and fix its tasks, so that it leaves later failures alone."""
        if self.get_body_argument("all", ""):
            wanted = replace(self._filter(), state="FAILURE", kept=True)
            tasks = HISTORY.kept(wanted, _MAX_COUNTED)
            items = tuple(
                f"{group.tasks:,} {group.error_class} in {group.name}"
                for group in HISTORY.error_groups(wanted, _GROUPS)
            )
        else:
            ids = self._pressed(verb, "failed")
            matches = {task_id: HISTORY.kept(Filter(text=task_id)).get(task_id) for task_id in ids}
            tasks = {task_id: kept for task_id, kept in matches.items() if kept}
            items = self.calls(list(tasks))
        if not tasks:
            raise BadInputError("no failed task with a kept message is selected", next_step="select some")
        key = uuid.uuid4().hex
        _asked[key] = Job(verb == "retry", tasks)
        for old in [*_asked][:-_MAX_ASKED]:
            _asked.pop(old, None)
        detail = f"{_EFFECTS[verb]} Later failures are not affected."
        if len(tasks) == _MAX_COUNTED:
            detail += " More tasks match; repeat this for the rest."
        question = f"{verb.capitalize()} {counted(len(tasks), 'failed task')}?"
        return Action(
            ("failed", verb), question, verb.capitalize(), detail, fields=(("job", key),), items=items
        )

    async def act(self, *_: str) -> str:
        """Revoke the tasks, or run the confirmed job in a thread, which outlives the request."""
        if not _EFFECTS.keys() & self.request.body_arguments:
            return await super().act()
        job = self._job = _asked.pop(self.get_body_argument("job", ""), None)
        if not job:
            raise BadInputError(
                "this confirmation has expired or was used", next_step="select the tasks again"
            )
        _started.append(job)
        threading.Thread(
            target=job.run, args=(self.capp, self.site.admin_file, self.site.broker.query)
        ).start()
        while not job.ended:  # noqa: ASYNC110 - an executor's thread would not notice that Flower is stopping
            await asyncio.sleep(0.1)
        if not job.is_retry:
            self.site.dropped.extend(job.removed)
        await asyncio.to_thread(self.site.forget, _InBroker(self.capp, self.site.admin_file))
        if job.error:
            raise job.error
        if job.done.left and not job.removed:
            raise BadInputError(f"every selected task was skipped: {'; '.join(job.done.left)}")
        return ""

    def affected(self) -> list[str]:
        """Return the number of tasks that a job has retried or dropped, their ids or names, and its files."""
        if not self._job:
            return []
        removed = self._job.removed
        names = sorted(set(removed.values()))[:_PAGE_SIZE]
        saved = [f"saved={path}" for path in self._job.saved]
        return [f"count={len(removed)}", *(removed if len(removed) <= _PAGE_SIZE else names), *saved]


@dataclass(frozen=True)
class _InBroker:
    """Counts the failures in the broker. Equal instances share an entry of `Site.cached`."""

    app: Celery
    file: ClusterFile = field(compare=False)

    def __call__(self) -> tuple[int, int, int] | None:
        """Return `jobs.lengths`, and the lowest number of those messages that the history lacks."""
        if not (kept := lengths(self.app, self.file)):
            return None
        listed = HISTORY.count(Filter(state="FAILURE", kept=True), sum(kept))
        return *kept, sum(kept) - listed


def _utc(seconds: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(seconds))
