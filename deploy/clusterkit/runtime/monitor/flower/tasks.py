"""The Tasks page, whose variables `clusterkit task search` prints too."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import math
import re
import time
import uuid
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Any, Final

from celery import Celery
from redis.exceptions import RedisError

from clusterkit.runtime.contract import job_records
from clusterkit.runtime.contract.actions import Entry, Result
from clusterkit.runtime.contract.attempts import State
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.contract.task_listing import Gap, ListedTask, Listing
from clusterkit.runtime.core.store import node_reports
from clusterkit.runtime.errors import BadInputError, ClusterkitError
from clusterkit.runtime.monitor import job_progress, revoking, task_info
from clusterkit.runtime.monitor.flower.actions import Action
from clusterkit.runtime.monitor.flower.api import HISTORY
from clusterkit.runtime.monitor.flower.jobs import Job, lengths
from clusterkit.runtime.monitor.flower.task import LISTED, TaskView
from clusterkit.runtime.monitor.history import results
from clusterkit.runtime.monitor.history.acts import Reporter
from clusterkit.runtime.monitor.history.queries import Filter, HistoryError, Kept
from clusterkit.runtime.monitor.queues import chord_outlook
from clusterkit.runtime.monitor.queues.dead_message import Selection
from clusterkit.runtime.monitor.queues.health import list_names
from clusterkit.runtime.util.plurals import counted

#: A key of `tasks.VIEWS` -> the name of its view.
_VIEWS: Final = {
    "": "All",
    "WAITING": "Waiting",
    "DELAYED": "Delayed",
    "RETRY": "Retrying",
    "RECEIVED": "Received",
    "STARTED": "Running",
    "FAILURE": "Failed",
    "DROPPED": "Dropped",
    "SKIPPED": "Skipped",
    "SUCCESS": "Succeeded",
    "REVOKED": "Revoked",
    "IGNORED": "Ignored",
    "UNKNOWN": "Unknown",
}
#: The views that have a tab even while they are empty.
_MAIN_VIEWS: Final = ("", "WAITING", "STARTED", "FAILURE")
#: The filters without a field of their own, which links set -> how the page describes them.
_LINKED: Final = {
    "job": "Of the job",
    "worker": "On the node",
    "release": "Of the release",
    "error": "With the error",
    "failed_since": "Failed since",
    "failed_until": "Failed before",
}
_FILTERS: Final = ("search", "state", "name", "queue", "since", "until", "rerun", *_LINKED)
_PAGE_SIZE: Final = 50
_MAX_LISTED: Final = 1_000
#: The most tasks that are confirmed at once. Without a running count, also the most that are counted in the
#: open view, and in another view.
_MAX_COUNTED, _MAX_IN_VIEW = 100_000, 10_000
#: The error groups in a confirmation, and on the page until the reader asks for up to the second number.
_GROUPS, _MAX_GROUPS = 20, 1_001
#: The chords that are looked up for a confirmation.
_MAX_CHORDS: Final = 1_000
#: The latest actions that wait for their confirmation, by the form's field `job`, and how many are kept.
_asked: Final[dict[str, Job | revoking.Target]] = {}
_MAX_ASKED: Final = 10
_MORE: Final = "More tasks match; repeat this for the rest."
_EFFECTS: Final = {
    "retry": "Each is sent to its queue once.",
    "drop": "Their messages are moved to a file on this host, from which they can be restored.",
    "restore": "Each is read from the file of its drop on this host, and sent to its queue once.",
}


class TasksPage(TaskView):
    """Searches the history, and revokes, terminates, retries, drops or restores tasks.

    The pressed button is named after the action. Its value is a task's id, or empty for the checked tasks.
    With the field `all`, it applies to all matches, or a retry or drop to those of the cause `group`.
    The parameter `back` is the id of the task to whose page the action returns.
    """

    name, path, is_live = "tasks", "/tasks", True
    views, main_views, linked = _VIEWS, _MAIN_VIEWS, _LINKED
    first_groups, most_groups, most_confirmed = _GROUPS, _MAX_GROUPS, _MAX_COUNTED
    _job: Job | revoking.Target | None = None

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

    @functools.cached_property
    def _named_job(self) -> job_records.Job | None:
        name = self.filters["job"]
        return job_progress.find(self.site.store, name) if name else None

    @property
    def _is_whole_job(self) -> bool:
        return [name for name, value in self.filters.items() if value] == ["job"]

    @property
    def destination(self) -> tuple[str, str]:
        """The page of the task `back`, or else this page."""
        task_id = self.get_query_argument("back", "", strip=False)
        return ("task", self.reverse_url("task", task_id)) if task_id else super().destination

    @staticmethod
    def offers(task: ListedTask) -> tuple[str, ...]:
        """Return the actions that apply to a task. Its row has a button for the first."""
        applies = {
            "terminate": task["state"] == State.STARTED,
            "revoke": task["is_revocable"],
            "retry": task["is_retryable"],
            "drop": task["is_droppable"],
            "restore": task["label"] == "DROPPED",
        }
        return tuple(verb for verb, is_offered in applies.items() if is_offered)

    def link(self, **changes: object) -> str:
        """Return the URL of this page with changed filters."""
        return self.tasks_url(**self.filters | {"limit": self.get_query_argument("limit", "")} | changes)

    async def contents(self, *_: str) -> dict[str, Any]:
        """Return the `listing` (docs/reference/pages.md) and `gaps`, or a `refusal` or `history_error`.

        `job` is the progress of the job in the filters. With the parameter `ids`, return `_ids` instead.
        """
        values: dict[str, Any] = {
            "queues": self.site.file.queues,
            "names": [],
            "refusal": "",
            "history_error": "",
        }
        is_json = self.get_query_argument("format", "") == "json"
        try:
            if is_json and (which := self.get_query_argument("ids", "")):
                return values | await asyncio.to_thread(self._ids, finished=which == "finished")
            values["names"] = await asyncio.to_thread(HISTORY.names)
            listing, gaps = await asyncio.to_thread(self._listing)
            values["job"] = job = await asyncio.to_thread(self._job_progress)
            if not is_json:  # the command does not print these
                values |= await asyncio.to_thread(self._totals)
                values["revocable"] = await asyncio.to_thread(self._revocable, job)
            elif job:
                listing["summary"] += f" {job_progress.sentence(job)}"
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
            text=_as_recorded(filters["search"]),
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
            prefix=self._named_job.prefix if self._named_job else "",
        )

    def _job_progress(self) -> job_progress.Progress | None:
        return job_progress.read(self.site.store, HISTORY, self._named_job) if self._named_job else None

    def _revocable(self, job: job_progress.Progress | None) -> int:
        """Return the number of tasks for "Revoke all", which needs a filter as the command does."""
        if job and self._is_whole_job:
            return job["total"] - job["finished"]
        wanted = self._filter()
        return HISTORY.count(replace(wanted, finished=False), _MAX_COUNTED) if wanted != Filter() else 0

    def _ids(self, *, finished: bool) -> dict[str, Any]:
        """Return the `ids` of the finished or unfinished matches, and `warnings` of missing ones."""
        wanted = replace(self._filter(), finished=finished)
        ids = HISTORY.ids(wanted, revoking.LARGEST_JOB if finished else _MAX_COUNTED)
        warnings = [gap.warning for gap in _gaps(wanted)]
        if not finished and len(ids) == _MAX_COUNTED:
            warnings.append(_MORE)
        return {"ids": ids, "warnings": warnings}

    def _totals(self) -> dict[str, Any]:
        """Return the `counts` of the views. For failures, add their `groups` and what the broker keeps."""
        wanted = self._filter()
        counts = HISTORY.counts(wanted, -1 if wanted.is_tallied else _MAX_IN_VIEW)
        counts[""] = sum(counts.values())
        totals = {"counts": counts, "most_counted": math.inf if wanted.is_tallied else _MAX_IN_VIEW}
        is_incident = wanted.error_class or wanted.failed_since or wanted.failed_until
        if wanted.state != "FAILURE" and (wanted.state or not is_incident):
            return totals | {"groups": [], "kept": 0, "broker": None, "unkept": ""}
        broker = None
        with contextlib.suppress(ClusterkitError):  # the banner reports it
            broker = self.site.cached(_InBroker(self.capp, self.site.admin_file))
        return totals | {
            "groups": HISTORY.error_groups(wanted, _MAX_GROUPS),
            "kept": _count(replace(wanted, state="FAILURE", kept=True)),
            "broker": broker,
            "unkept": self._unkept(),
        }

    def _unkept(self) -> str:
        """Return why workers may not have kept the messages of failed tasks, or ""."""
        if self.site.file.stock:
            return "with `celery_settings: stock`, workers keep no failed tasks"
        try:
            return node_reports.unkept_failures(self.site.store)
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
        total = _count(wanted) if has_more or page > 1 else len(tasks)
        gaps = _gaps(wanted)
        warnings = [gap.warning for gap in gaps]
        try:
            results.refresh(self.site.store, tasks, HISTORY.gaps())
            results.note_revokes(self.site.store, [task for task in tasks if task.is_kept])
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
            return f"{summary} Its count is seconds old, and includes retries, revoked and unannounced tasks."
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
        """Return the ids of the tasks to revoke or terminate."""
        return self._pressed(self._stop_verb, "id")

    @property
    def _stop_verb(self) -> str:
        return "terminate" if "terminate" in self.request.body_arguments else "revoke"

    async def action(self, *_: str) -> Action:
        """Describe the action and its tasks."""
        verb = next((verb for verb in _EFFECTS if verb in self.request.body_arguments), "")
        if not verb and "revoke" in self.request.body_arguments and self.get_body_argument("all", ""):
            verb = "revoke"
        if verb and self.get_body_argument("confirmed", ""):
            self._job = _asked.pop(self.get_body_argument("job", ""), None)
            if not self._job:
                raise BadInputError(
                    "this confirmation has expired or was used", next_step="select the tasks again"
                )
            self.action_timeout = 2.0  # the page shows the job's progress
            if isinstance(self._job, revoking.Target):
                return Action("revoke", ("task", "revoke", *self._job.words), subject=self._job.subject)
            return Action(self._job.verb, ("failed", self._job.verb), subject=self._job.subject)
        if verb:
            try:
                asks = {"revoke": self._ask_to_revoke, "restore": self._ask_to_restore}
                return await asyncio.to_thread(asks.get(verb) or functools.partial(self._ask, verb))
            except HistoryError as error:
                commands = {"revoke": "task revoke with IDs or --job", "restore": "queue load"}
                command = commands.get(verb, f"failed {verb}")
                raise ClusterkitError(str(error), next_step=f"use clusterkit {command}") from error
        ids = self.selected()
        if not ids:
            raise BadInputError("no unfinished task is selected", next_step="check the tasks to revoke")
        return await asyncio.to_thread(self.revocation, ids, self._stop_verb)

    def _ask_to_revoke(self) -> Action:
        """Describe a revoke of all matches, and fix its tasks, so that it leaves later ones alone."""
        items: tuple[str, ...]
        if self._named_job and self._is_whole_job:
            job = job_progress.read(self.site.store, HISTORY, self._named_job)
            target, count = revoking.of_job(self._named_job), self._revocable(job)
            items = (f"{target.subject}: {job['task']}",)
            details = [job_progress.sentence(job), "The revoke covers all the rest."]
        elif self._filter() == Filter():
            raise BadInputError("no filter is set", next_step="choose a view, or search for the tasks")
        else:
            matches = self._ids(finished=False)
            target, count = revoking.of_matches(matches["ids"], self.filters), len(matches["ids"])
            items = self.identify(matches["ids"][:LISTED])[1]
            items += (f"and {count - LISTED:,} more",) if count > LISTED else ()
            details = ["Tasks that the history does not have yet are not affected.", *matches["warnings"]]
        if not count:
            raise BadInputError("no unfinished task matches now", next_step="change the filters")
        question, detail = f"Revoke {counted(count, 'task')}?", " ".join([revoking.EFFECT, *details])
        return Action("revoke", ("task", "revoke"), question, detail, fields=_keep(target), items=items)

    def _ask_to_restore(self) -> Action:
        """Describe the restore of dropped tasks, and fix those tasks."""
        if self.get_body_argument("all", ""):
            ids = HISTORY.ids(replace(self._filter(), state="DROPPED"), _MAX_LISTED)
        else:
            ids = self._pressed("restore", "failed")
        if not (tasks := _dropped(ids)):
            raise BadInputError("none of these tasks is dropped now", next_step="open the view Dropped")
        subject, items = self.identify(list(tasks))
        detail = f"{_EFFECTS['restore']} {_MORE}" if len(ids) == _MAX_LISTED else _EFFECTS["restore"]
        fields = _keep(Job(is_retry=True, tasks=tasks, subject=subject, is_restore=True))
        question = f"Restore {counted(len(tasks), 'dropped task')}?"
        return Action("restore", ("failed", "restore"), question, detail, fields=fields, items=items)

    def _ask(self, verb: str) -> Action:
        """Describe a retry or drop, and fix its tasks, so that it leaves later failures alone."""
        if self.get_body_argument("all", ""):
            wanted = replace(self._filter(), state="FAILURE", kept=True)
            if cause := self.get_query_argument("group", ""):  # no filter, so the view stays as it was
                wanted = replace(wanted, error_class=cause, name=self.get_query_argument("group_name"))
            tasks, groups = HISTORY.kept(wanted, _MAX_COUNTED), HISTORY.error_groups(wanted, _GROUPS)
            subject = list_names(sorted({group.name for group in groups}))
            items = tuple(f"{group.tasks:,} of {group.name}, such as {group.error}" for group in groups)
            if (others := len(tasks) - sum(group.tasks for group in groups)) > 0:
                items += (f"and {others:,} with other causes",)
        else:
            ids = self._pressed(verb, "failed")
            matches = {task_id: HISTORY.kept(Filter(text=task_id)).get(task_id) for task_id in ids}
            tasks = {task_id: kept for task_id, kept in matches.items() if kept}
            subject, items = self.identify(list(tasks))
        if not tasks:
            raise BadInputError(
                "none of these tasks is failed and has a kept message now",
                next_step="select tasks in the view Failed",
            )
        fields = _keep(Job(verb == "retry", tasks, subject=subject))
        details = [_EFFECTS[verb], *(self._chords(tasks) if verb == "retry" else ())]
        details.append("Later failures are not affected.")
        if len(tasks) == _MAX_COUNTED:
            details.append(_MORE)
        question = f"{verb.capitalize()} {counted(len(tasks), 'failed task')}?"
        return Action(verb, ("failed", verb), question, " ".join(details), fields=fields, items=items)

    def _chords(self, tasks: dict[str, Kept]) -> list[str]:
        """Return what a retry of ``tasks`` does to the chords of which they are members."""
        chords = {task.chord for task in tasks.values()} - {""}
        outlooks = [chord_outlook.Outlook.UNKNOWN] * len(chords)
        if len(chords) <= _MAX_CHORDS:
            with contextlib.suppress(RedisError):
                outlooks = [chord_outlook.read(self.site.store, self.site.file, chord) for chord in chords]
        return chord_outlook.sentences(outlooks)

    def act(self, entry: Entry, *_: str) -> Result:
        """Revoke the tasks, or run the confirmed job."""
        if not (job := self._job):
            return super().act(entry)
        if isinstance(job, revoking.Target):
            self._job = None  # as below
            return self.revoke(entry, job)

        def run(reporter: Reporter) -> Result:
            if job.is_restore and _dropped(job.tasks) != job.tasks:  # the file still has their messages
                raise BadInputError(
                    "nothing was restored, because a task is no longer dropped", next_step="select them again"
                )
            job.on_task = reporter.add
            job.run(self.capp, self.site.admin_file, self.site.broker.query)
            return job.result()

        try:
            return self.reported(entry, run)
        finally:
            self._job = None  # this request stays in memory, and a job can be large
            self.site.forget(_InBroker(self.capp, self.site.admin_file))

    def progress(self, entry: Entry) -> tuple[str, float | None]:
        """Return the progress of a job."""
        job = self._job
        if not isinstance(job, Job):
            return super().progress(entry)
        return job.summary(), len(job.seen) / len(job.tasks)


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


def _as_recorded(search: str) -> str:
    """Return a UUID in capitals as Celery writes it, unless a task has that very id."""
    is_capitals = re.fullmatch("[0-9A-F]{8}(-[0-9A-F]{4}){3}-[0-9A-F]{12}", search)
    return search.lower() if is_capitals and not HISTORY.task(search) else search


def _count(wanted: Filter) -> int:
    return HISTORY.count(wanted, -1 if wanted.is_tallied else _MAX_COUNTED)


def _dropped(ids: Iterable[str]) -> dict[str, Kept]:
    """Return those of the tasks that are dropped now."""
    last = {task.id: task.attempts[-1] for task in HISTORY.tasks(ids) if task.closure == "DROPPED"}
    return {task_id: Kept(attempt.sent, attempt.dead) for task_id, attempt in last.items()}


def _gaps(wanted: Filter) -> list[Gap]:
    return [gap for gap in HISTORY.gaps(wanted.since or 0) if not wanted.until or gap.since < wanted.until]


def _keep(asked: Job | revoking.Target) -> tuple[tuple[str, str], ...]:
    """Keep ``asked`` for its confirmation, and return the hidden fields that name it."""
    key = uuid.uuid4().hex
    _asked[key] = asked
    for old in [*_asked][:-_MAX_ASKED]:
        _asked.pop(old, None)
    return (("job", key),)


def _utc(seconds: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(seconds))
