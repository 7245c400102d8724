"""The list of worker nodes, and the page of one node."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping
from http import HTTPStatus
from typing import Any, Final

from flower.views.workers import WorkersView
from redis.exceptions import RedisError
from tornado import web

from clusterkit.runtime.contract.counters import Report
from clusterkit.runtime.contract.node_name import logical
from clusterkit.runtime.core.builtin.probe import PROBE
from clusterkit.runtime.monitor import task_info
from clusterkit.runtime.monitor.catalogue.activity import Heartbeats
from clusterkit.runtime.monitor.flower.api import HISTORY
from clusterkit.runtime.monitor.flower.page import Page
from clusterkit.runtime.monitor.history.queries import Filter, HistoryError
from clusterkit.runtime.monitor.queues.dead_message import readable

#: The states of a worker process, best first, and their colours.
STATES: Final = {
    "Online": "green",
    "Reporting": "blue",
    "Not consuming": "yellow",
    "No heartbeat": "red",
    "Offline": "red",
}
_SILENT: Final = ("No heartbeat", "Offline")
#: The most running tasks that are listed for one process.
_LISTED: Final = 50
_OUTCOMES: Final = ("succeeded", "failed", "retried")


class WorkersPage(Page, WorkersView):
    """Serves the list. With `json=1`, Flower's own handler answers."""

    name, path, tab, is_live = "workers", "/workers", "Workers", True
    colours = STATES

    async def get(self, *_: str) -> None:
        """Show the page, or send Flower's list of worker processes. Both check the login."""
        await (WorkersView.get(self) if self.get_query_argument("json", "") else super().get())  # type: ignore[misc]

    async def contents(self, *_: str) -> dict[str, Any]:
        """Return the nodes."""
        return {"nodes": await read_nodes(self)}


class WorkerPage(Page):
    """Shows one node. It replaces Flower's page, whose controls change a node behind the inventory's back."""

    name, path, tab, is_live = "worker", "/worker/(.+)", "Workers", True
    colours = STATES

    async def contents(self, *path: str) -> dict[str, Any]:
        """Return the node's `processes`, each with its running `tasks`. No worker is asked."""
        name = logical(path[0])
        node = next((node for node in await read_nodes(self) if node["name"] == name), None)
        if not node and not await asyncio.to_thread(_has_run_tasks, path[0]):
            raise web.HTTPError(HTTPStatus.NOT_FOUND, "No worker node %s is known", readable(name))
        processes: list[dict[str, Any]] = [node, *node.pop("others")] if node else [{"state": "Offline"}]
        for process in processes:
            process.update(await asyncio.to_thread(_running, process.setdefault("worker", path[0])))
            process["is_silent"] = process["state"] in _SILENT
        return {"node": name, "processes": processes}


def _has_run_tasks(worker: str) -> bool:
    """Return whether the history knows ``worker``, as it does an external replica that has stopped."""
    try:
        return bool(HISTORY.count(Filter(node=worker), 1))
    except HistoryError:  # the page shows the error
        return True


def _running(worker: str) -> dict[str, Any]:
    """Return the `tasks` that have run longest on a process and the `total`, or a `history_error`."""
    wanted = Filter(state="STARTED", node=worker)
    try:
        total = HISTORY.count(wanted, -1)
        tasks = HISTORY.search(wanted, _LISTED, max(total - _LISTED, 0))
    except HistoryError as error:
        return {"tasks": [], "history_error": str(error)}
    rows = [
        {
            **task_info.listed(task),
            "seconds": max(time.time() - (task.attempts[-1].started or task.updated), 0),
        }
        for task in reversed(tasks)
    ]
    return {"tasks": rows, "total": total}


async def read_nodes(page: Page) -> list[dict[str, Any]]:
    """Return the cluster's `nodes`. While the result store is down, only heartbeats are known."""
    site = page.site
    heartbeats = await asyncio.to_thread(site.cached, site.heartbeats)
    with contextlib.suppress(RedisError):  # the banner reports it
        reports = await asyncio.to_thread(site.cached, site.reports)
        return nodes(await asyncio.to_thread(site.cached, site.expected_nodes), reports, heartbeats)
    return nodes((), {}, heartbeats)


def nodes(
    expected: Iterable[str], reports: Mapping[str, Report], heartbeats: Heartbeats
) -> list[dict[str, Any]]:
    """Return a row for each node that is ``expected`` or runs, under its name in the inventory.

    During a release, a node has several processes: the row describes the one in the best state, and lists
    the ``others``.
    """
    live = {name: report for name, report in reports.items() if not report.final}
    by_node: dict[str, list[dict[str, Any]]] = defaultdict(list)
    for worker in sorted({*live, *(name for name, is_alive in heartbeats.heard.items() if is_alive)}):
        report = live.get(worker)
        process = {"worker": worker, "state": "Online", **_details(report)}
        if report and heartbeats.is_silent(worker, report):
            process |= {"state": "No heartbeat", "running": None}
        elif report and not report.queues:
            process["state"] = "Not consuming"
        elif not heartbeats.heard.get(worker):
            process["state"] = "Reporting"
        by_node[logical(worker)].append(process)
    rows = []
    for name in sorted({*expected, *by_node}):
        processes = sorted(by_node[name], key=lambda process: [*STATES].index(process["state"]))
        best, *others = processes or [{"state": "Offline"}]
        rows.append({"name": name, **best, "others": others})
    return rows


def _details(report: Report | None) -> dict[str, Any]:
    if report is None:
        return {}
    tasks = [counts for name, counts in report.tasks.items() if name != PROBE]
    return {
        "pool": report.pool,
        "release": report.release,
        "started": report.started,
        "restarts": report.restarts,
        "host": report.host,
        "queues": ", ".join(report.queues),
        "running": report.busy,
        "slots": report.slots,
        "uptime": max(round(time.time() - report.started), 0) if report.started else None,
        "load": report.host["load"] if report.host else None,
        **{outcome: sum(getattr(counts, outcome) for counts in tasks) for outcome in _OUTCOMES},
    }
