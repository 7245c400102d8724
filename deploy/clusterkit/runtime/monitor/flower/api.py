"""Flower's task API, served from the history with Flower's parameters and fields."""

from __future__ import annotations

import asyncio
import time
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Final

from flower.api import BaseApiHandler
from flower.api.control import TaskRevoke
from flower.api.tasks import TaskResult
from flower.api.workers import ListWorkers
from flower.utils import search
from flower.utils.tasks import SORT_KEYS
from tornado import web

from clusterkit.runtime.contract.actions import Outcome, Result
from clusterkit.runtime.contract.attempts import State
from clusterkit.runtime.monitor.flower import jobs
from clusterkit.runtime.monitor.history import schema
from clusterkit.runtime.monitor.history.acts import Reporter
from clusterkit.runtime.monitor.history.queries import Filter, History, HistoryError
from clusterkit.runtime.monitor.history.tasks import VIEWS, Task
from clusterkit.runtime.monitor.task_info import iso_time

HISTORY: Final = History(Path(schema.FILE))
#: The outcome of an attempt -> Flower's field for its time.
_ENDS: Final = {
    State.SUCCESS: "succeeded",
    State.FAILURE: "failed",
    State.RETRY: "retried",
    State.REVOKED: "revoked",
    State.REQUEUED: "rejected",
    State.DEFERRED: "rejected",
}
#: A parameter of `/api/tasks`, and a qualifier in its `search` -> the field of `Filter`.
_PARAMETERS: Final = {"taskname": "name", "workername": "node", "state": "state"}
_QUALIFIERS: Final = {"worker": "node", "state": "state"}
#: The replies of `inspect` that are not masked. `conf` has the arguments of periodic tasks, and any setting.
_UNMASKED: Final = ("active", "reserved", "scheduled", "conf")


def flower_fields(task: Task) -> dict[str, object]:
    """Return the fields of Celery's `events.state.Task` except `children`, and `uncertain`."""
    fields: dict[str, object] = dict.fromkeys(("received", "started", "retries", "runtime", *_ENDS.values()))
    for attempt in task.attempts:
        fields["received"] = attempt.received or fields["received"]
        fields["started"] = attempt.started or fields["started"]
        fields["retries"] = attempt.retries
        if attempt.state in _ENDS:
            fields[_ENDS[attempt.state]] = attempt.ended
        if attempt.state is State.SUCCESS:
            fields["runtime"] = attempt.runtime
    is_described = task.sent or fields["received"]  # unlike a step that was never sent
    root_id = task.root_id or (task.id if is_described else "")
    return fields | {
        **{name: getattr(task, name) or None for name in ("name", "args", "kwargs", "traceback")},
        **dict.fromkeys(("root", "root_id"), root_id or None),
        **dict.fromkeys(("parent", "parent_id"), task.parent_id or None),
        **dict.fromkeys(("client", "clock", "exchange")),  # not recorded
        "uuid": task.id,
        "state": task.state,
        "uncertain": task.state in VIEWS[State.UNKNOWN],
        "result": task.current_result or None,
        "sent": task.sent,
        "timestamp": task.updated,
        "eta": iso_time(task.due),
        "expires": iso_time(task.expires),
        "worker": task.node or None,
        "routing_key": task.queue or None,
        "exception": task.error or None,
    }


def result(status: int) -> Result:
    """Return the result of a request to Flower's API that has changed something, from its HTTP ``status``."""
    outcome = Outcome.DONE if status < HTTPStatus.BAD_REQUEST else Outcome.REFUSED
    if status >= HTTPStatus.INTERNAL_SERVER_ERROR:
        outcome = Outcome.INTERRUPTED
    return Result(outcome, f"Flower's API answered with HTTP {status}.")


class _Reader(BaseApiHandler):
    def read(self, *path: str) -> dict[str, object]:
        """Return the answer. This runs outside the event loop."""
        raise NotImplementedError

    @web.authenticated
    async def get(self, *path: str) -> None:
        try:
            self.write(await asyncio.to_thread(self.read, *path))
        except search.QuerySyntaxError as error:
            self.set_status(HTTPStatus.BAD_REQUEST)
            self.write({"error": str(error)})
        except HistoryError as error:
            raise web.HTTPError(HTTPStatus.SERVICE_UNAVAILABLE, "%s", error) from error


class _TaskList(_Reader):
    def read(self, *_: str) -> dict[str, object]:
        most = self.application.options.max_tasks
        limit = min(max(self.get_argument("limit", most, type=int), 0), most)
        offset = min(max(self.get_argument("offset", 0, type=int), 0), 2**62)
        order = self.get_query_argument("sort_by", "")
        key = order.lstrip("-")
        if not order:
            tasks = [flower_fields(task) for task in HISTORY.search(self._filter(), limit, offset)]
        elif key in SORT_KEYS:  # no index has these orders, so only the newest matches are sorted
            tasks = [flower_fields(task) for task in HISTORY.search(self._filter(), most)]
            tasks.sort(key=lambda task: (task[key] is not None, task[key]), reverse=key != order)
            tasks = tasks[offset : offset + limit]
        else:
            raise web.HTTPError(HTTPStatus.BAD_REQUEST, "sort_by must be one of %s", sorted(SORT_KEYS))
        by_id = {str(task["uuid"]): task for task in tasks}
        children = HISTORY.children(list(by_id))
        return {task_id: task | {"children": children[task_id]} for task_id, task in by_id.items()}

    def _filter(self) -> Filter:
        values = {"text": ""}
        for parameter, field in _PARAMETERS.items():
            value = self.get_query_argument(parameter, "")
            values[field] = "" if value == "All" else value
        query = search.parse_query(self.get_query_argument("search", ""))
        for term in query.children if isinstance(query, search.And) else {query} - {search.MatchAll()}:
            if not isinstance(term, search.Term) or term.field == "result":
                raise search.QuerySyntaxError("The task history supports neither OR nor result:")
            if term.field in _QUALIFIERS:
                values[_QUALIFIERS[term.field]] = term.value
            else:
                values["text"] += f" {term.value}"
        start = self._time("received_start")
        return Filter(
            text=values["text"],
            name=values["name"],
            node=values["node"],
            state=values["state"].upper(),
            closed=True,
            since=start,
            received_since=start,
            received_until=self._time("received_end"),
        )

    def _time(self, parameter: str) -> float | None:
        text = self.get_query_argument(parameter, "")
        try:
            return time.mktime(time.strptime(text, "%Y-%m-%d %H:%M")) if text else None
        except ValueError as error:
            raise web.HTTPError(HTTPStatus.BAD_REQUEST, "%s must be YYYY-MM-DD HH:MM", parameter) from error


class _TaskInfo(_Reader):
    def read(self, *path: str) -> dict[str, object]:
        task = HISTORY.task(path[0])
        if not task:
            raise web.HTTPError(HTTPStatus.NOT_FOUND, "Unknown task '%s'", path[0])
        return flower_fields(task) | {"children": HISTORY.children([task.id])[task.id]}


class _TaskTypes(_Reader):
    def read(self, *_: str) -> dict[str, object]:
        return {"task-types": HISTORY.names()}


class _Send(BaseApiHandler):
    @web.authenticated
    def post(self) -> None:
        raise web.HTTPError(
            HTTPStatus.FORBIDDEN,
            "Flower may not send tasks, so that its password cannot run code on the workers."
            " Use `clusterkit submit`, or a producer's credentials (docs/howto/producers.md).",
        )


class _Revoke(TaskRevoke):
    async def post(self, taskid: str) -> None:
        """Revoke as Flower does, without waiting for the effect. Tell the task's page who has asked."""
        await super().post(taskid)
        verb = "terminate" if self.get_argument("terminate", default=False, type=bool) else "revoke"
        connect = partial(jobs.connected, self.capp, self.gate_site.admin_file)
        reporter = Reporter(connect, self.gate_entry.act()._replace(verb=verb))
        reporter.add(taskid, "")
        await asyncio.to_thread(reporter.flush)


class _Result(TaskResult):
    is_restricted = True  # the stored result is not masked


class _Workers(ListWorkers):
    def write(self, chunk: object) -> None:
        """Leave the nodes' tasks and settings out of the answer to a viewer."""
        if isinstance(chunk, dict) and not self.current_user.may_act:
            chunk = {name: _for_viewer(replies) for name, replies in chunk.items()}
        super().write(chunk)


def _for_viewer(replies: object) -> object:
    if not isinstance(replies, dict):  # with `status=1`
        return replies
    return {method: reply for method, reply in replies.items() if method not in _UNMASKED}


#: These precede Flower's own routes.
ROUTES: Final = (
    ("/api/tasks", _TaskList),
    ("/api/task/info/(.*)", _TaskInfo),
    ("/api/task/types", _TaskTypes),
    ("/api/task/(?:apply|async-apply|send-task)/.+", _Send),
    ("/api/task/revoke/(.+)", _Revoke),
    ("/api/task/result/(.+)", _Result),
    ("/api/workers", _Workers),
)
