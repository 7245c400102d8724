"""The page that lists failed tasks and dead letters, and lets an administrator retry or delete them."""

from __future__ import annotations

import asyncio
import re
import threading
import time
from dataclasses import asdict
from typing import Any, ClassVar, Final
from urllib.parse import urlencode

from redis.exceptions import RedisError

from clusterkit.runtime.contract import counters
from clusterkit.runtime.contract.replies import with_short_paths
from clusterkit.runtime.errors import BadInputError, ClusterkitError
from clusterkit.runtime.monitor import task_ids
from clusterkit.runtime.monitor.flower.failure_index import INDEXES, KEEP, Job, Listing
from clusterkit.runtime.monitor.flower.page import Action, Page, explained
from clusterkit.runtime.monitor.queues.dead_message import (
    DEAD,
    FAILURES,
    DeadLetter,
    Groups,
    Selection,
    Source,
    readable,
)
from clusterkit.runtime.monitor.queues.messages import check_delivery_limit
from clusterkit.runtime.monitor.queues.replay import CHORDS_STAY_FAILED
from clusterkit.runtime.util.plurals import counted

#: The number of messages on a page, and of groups on a page and in a confirmation.
_SHOWN, _GROUPS, _CONFIRMED = 50, 20, 5
#: Seconds that a confirmation waits for a current list. The proxy waits 60 s.
_WAIT: Final = 40.0
#: The query's filters, named as the options of `clusterkit failed`. `id` is its argument.
_FILTERS: Final = ("id", "search", "kind", "task", "release", "since", "until")


class FailuresPage(Page):
    """Serves the page. A form names its messages by `key` (any number), or by `all` and the filters."""

    name, path, tab = "failures", "/failures", "Failures"
    action_timeout, late_outcome = 1.0, ""  # the page shows a job's progress
    sources: ClassVar = {source.name: source for source in (FAILURES, DEAD)}

    @property
    def source(self) -> Source:
        """The selected tab."""
        return self.sources.get(self.get_query_argument("source", ""), FAILURES)

    @property
    def filters(self) -> dict[str, str]:
        """The filters that are set, by the query or by the form of an error group."""
        # By default, Flower would escape the values as HTML. The templates do that.
        return {name: value for name in _FILTERS if (value := self.get_argument(name, "", escape=False))}

    def link(self, **changes: object) -> str:
        """Return the URL of the first page of this search, with ``changes`` to its query."""
        query = {"source": self.source.name, **self.filters, **changes}
        nonempty = {key: value for key, value in query.items() if value}
        return f"{self.reverse_url('failures')}?{urlencode(nonempty)}"

    def _matching(self, messages: list[DeadLetter] | None) -> list[DeadLetter]:
        wanted: dict[str, Any] = self.filters
        name, since, until = (wanted.pop(field, "") for field in ("id", "since", "until"))
        name = name and task_ids.expand(name, (message.name for message in messages or ()))
        selection = Selection(**wanted).between(since, until, ("Since", "Until"))
        return [
            message for message in messages or () if name in ("", message.name) and selection.matches(message)
        ]

    async def contents(self, *_: str) -> dict[str, Any]:
        """Return one page of the matching messages, newest first, with counts and the progress of jobs."""
        return await asyncio.to_thread(self._contents)

    def _look(self, wait: float = 0) -> Listing:
        check_delivery_limit(self.site.broker.query, self.site.broker.vhost, self.source.queue)
        return INDEXES[self.source].look(self.capp, self.site.admin_file, wait)

    def _contents(self) -> dict[str, Any]:
        index, file = INDEXES[self.source], self.site.admin_file
        jobs = [_progress(job) for job in index.jobs if not 0 < job.ended < time.time() - KEEP]
        messages, found, note, problem = None, [], "", ""
        try:
            INDEXES[DEAD if self.source == FAILURES else FAILURES].count(self.capp, file)
            messages, note = self._look()
            found = self._matching(messages)
        except ClusterkitError as error:  # still show the tabs, the filters and the jobs
            problem = explained(error)
        number = self.get_query_argument("page", "")
        last = max((len(found) - 1) // _SHOWN + 1, 1)
        page = min(int(number), last) if re.fullmatch(r"[1-9][0-9]{0,8}", number) else 1
        groups = Groups(found).largest_first()
        is_running = any(job["is_running"] for job in jobs)
        return {
            "counts": {source.name: index.length for source, index in INDEXES.items()},
            "jobs": [job for job in jobs if job["is_running"] or not job["is_ok"] or job is jobs[-1]],
            "is_busy": is_running or (messages is None and not problem),
            "is_listed": messages is not None and not problem,
            "note": note,
            "gap": self._gap(),
            "refusal": problem,
            "releases": sorted({message.release for message in messages or ()} - {""}),
            "groups": [asdict(group) for group in groups[:_GROUPS]],
            "more_groups": len(groups[_GROUPS:]),
            "rows": [_row(failure) for failure in found[::-1][(page - 1) * _SHOWN : page * _SHOWN]],
            "total": len(found),
            "number": page,
            "last": last,
        }

    def _gap(self) -> str:
        """Return why the list may lack some failures, or ""."""
        if self.source != FAILURES:
            return ""
        if self.site.file.stock:
            return "with `celery_settings: stock`, workers keep no failed tasks"
        try:
            return counters.unkept_failures(self.site.store)
        except RedisError:
            return "the result store does not answer, so it is unknown whether every node keeps failed tasks"

    async def action(self, *_: str) -> Action:
        """Describe the retry or deletion. The confirmation fixes its messages in the field `keys`."""
        source, is_retry = self.source, self.get_body_argument("do", "") != "drop"
        verb = "Retry" if is_retry else "Delete"
        command = source.command("retry" if is_retry else "drop").split()
        if self.get_body_argument("confirmed", ""):
            self._job = Job(is_retry, frozenset(self.get_body_argument("keys").split()))
            return Action(tuple(command), "", verb)
        selected, note = await asyncio.to_thread(self._selected)
        if not selected:
            advice = f"select some that are still listed. {note}"
            raise BadInputError(f"no {source.noun}s in the queue are selected", next_step=advice)
        groups = Groups(selected.values()).largest_first()
        counts = [f"{group.count:,} {group.kind} in {group.task or 'none'}" for group in groups[:_CONFIRMED]]
        counts += [counted(len(groups) - _CONFIRMED, "more group")] if groups[_CONFIRMED:] else []
        effect = (
            "Each is sent to its queue once. A chord that has already failed is not resumed: its callback and"
            " later steps will not run."
            if is_retry
            else "This cannot be undone: no backup is saved."
        )
        return Action(
            tuple(command),
            f"{verb} {counted(len(selected), source.noun)}?",
            verb,
            f"{'; '.join(counts)}. {effect} Later failures are not affected. {note}",
            fields=(("keys", " ".join(selected)),),
        )

    def _selected(self) -> tuple[dict[str, DeadLetter], str]:
        index, keys = (
            INDEXES[self.source],
            set(self.get_body_arguments("only") or self.get_body_arguments("key")),
        )
        is_all = bool(self.get_body_argument("all", ""))
        wait = _WAIT if is_all or index.messages is None else 0
        messages, note = self._look(wait)
        if messages is None:
            raise ClusterkitError(f"queue {self.source.queue} is in use", next_step="try again later")
        by_key = {message.key: message for message in (self._matching(messages) if is_all else messages)}
        return {key: message for key, message in by_key.items() if is_all or key in keys}, note

    async def act(self, *_: str) -> str:
        """Run the confirmed job in a thread, which outlives the request."""
        index, job = INDEXES[self.source], self._job
        index.jobs = [*(job for job in index.jobs if not 0 < job.ended < time.time() - KEEP), job]
        threading.Thread(target=index.run, args=(self.capp, self.site.admin_file, job)).start()
        while not job.ended:  # noqa: ASYNC110 - an executor's thread would not notice that Flower is stopping
            await asyncio.sleep(0.1)
        if job.error:
            raise job.error
        if job.done.left and not (job.done.number or job.done.succeeded):
            raise BadInputError(f"every selected {self.source.noun} was skipped")
        return ""

    def affected(self) -> list[str]:
        """Return the number of messages that the job removed, and their ids or, if many, their tasks."""
        removed = self._job.removed.values()
        ids = [task_id for task_id, _ in removed]
        tasks = sorted({task for _, task in removed})[:_SHOWN]
        return [f"count={len(ids)}", *(ids if len(ids) <= _SHOWN else tasks)]


def _progress(job: Job) -> dict[str, Any]:
    done, seen, total = job.done, len(job.seen), len(job.keys)
    gone = total - seen if job.ended and not job.error else 0
    counts = {
        "removed without a retry: already succeeded after a redelivery.": done.succeeded,
        "had already left the queue.": gone,
        **{f"skipped (use the command line): {why}.": number for why, number in dict(done.left).items()},
    }
    sent = sum(dict(done.queues).values())  # a copy, because the job's thread adds to it
    texts = [f"Retried {sent:,} of {total:,}." if job.is_retry else f"Deleted {seen:,} of {total:,}."]
    texts += [f"{number:,} {what}" for what, number in counts.items() if number]
    texts += [f"{counted(len(done.chords), 'chord')} {CHORDS_STAY_FAILED}"] if done.chords else []
    texts += job.warnings
    texts += [f"Stopped; the rest are still listed: {explained(job.error)}"] if job.error else []
    is_ok = not (job.error or done.left or job.warnings)
    return {
        "text": " ".join(texts),
        "share": seen / max(total, 1),
        "is_running": not job.ended,
        "is_ok": is_ok,
        "ended": time.strftime("(%H:%M:%S UTC)", time.gmtime(job.ended)) if job.ended else "",
    }


def _row(dead: DeadLetter) -> dict[str, str]:
    texts = {"id": dead.name, "task": dead.task, "queue": dead.queue, "node": dead.node, "error": dead.error}
    return {name: readable(text) for name, text in (texts | {"release": dead.release}).items()} | {
        "key": dead.key,
        "time": f"{dead.died:%Y-%m-%d %H:%M:%S}" if dead.died else "",
        "arguments": dead.arguments,
        "traceback": "\n".join(map(readable, with_short_paths(dead.traceback).splitlines())),
    }
