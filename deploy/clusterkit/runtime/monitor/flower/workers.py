"""The list of worker nodes, and Flower's own page of one worker with the banner."""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from typing import TYPE_CHECKING, Any, Final

from flower.views.workers import WorkersView, WorkerView
from redis.exceptions import RedisError
from tornado import web

from clusterkit.runtime.contract.node_name import logical
from clusterkit.runtime.core.builtin.probe import PROBE
from clusterkit.runtime.monitor.flower.page import Page

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from clusterkit.runtime.contract.counters import Report

#: The states of a worker process, best first, and their colours.
STATES: Final = {"Online": "green", "Not consuming": "yellow", "No heartbeat": "red", "Offline": "red"}
_OUTCOMES: Final = ("succeeded", "failed", "retried")


class WorkersPage(Page, WorkersView):
    """Serves the list. With `json=1`, Flower's own handler answers."""

    name, path, is_live = "workers", "/workers", True
    colours = STATES

    async def get(self, *_: str) -> None:
        """Show the page, or send Flower's list of worker processes. Both check the login."""
        await (WorkersView.get(self) if self.get_query_argument("json", "") else super().get())  # type: ignore[misc]

    async def contents(self, *_: str) -> dict[str, Any]:
        """Return the nodes."""
        return {"nodes": await read_nodes(self)}


class WorkerPage(Page, WorkerView):
    """Serves Flower's page of one worker process."""

    name, path = "worker", "/worker/(.+)"

    @web.authenticated
    async def get(self, *path: str) -> None:
        """Read the banner's problems, and let Flower show the page."""
        if self.get_query_argument("format", "") == "json":
            await super().get(*path)  # type: ignore[misc]  # Tornado's decorator hides the coroutine
            return
        self.problems = (await self._values(*path)).get("problems")
        await WorkerView.get(self, *path)

    def render(self, *arguments: Any, **values: Any) -> None:
        """Hide Flower's controls from a viewer."""
        super().render(*arguments, **values | {"read_only": not self.may_act})

    async def contents(self, *_: str) -> dict[str, Any]:
        """Return no variables, because Flower inspects the worker."""
        return {}


async def read_nodes(page: Page) -> list[dict[str, Any]]:
    """Return the cluster's `nodes`. While the result store is down, only heartbeats are known."""
    site = page.site
    heartbeats = {name: worker.alive for name, worker in page.application.events.state.workers.items()}
    with contextlib.suppress(RedisError):  # the banner reports it
        reports = await asyncio.to_thread(site.cached, site.reports)
        return nodes(await asyncio.to_thread(site.cached, site.expected_nodes), reports, heartbeats)
    return nodes((), {}, heartbeats)


def nodes(
    expected: Iterable[str], reports: Mapping[str, Report], heartbeats: Mapping[str, bool]
) -> list[dict[str, Any]]:
    """Return a row for each node that is ``expected`` or runs, under its name in the inventory.

    ``heartbeats`` says which Celery node names Flower hears from. During a release, a node has several
    processes: the row describes the one in the best state, and lists the ``others``.
    """
    live = {name: report for name, report in reports.items() if not report.final}
    by_node: dict[str, list[dict[str, Any]]] = defaultdict(list)
    for worker in sorted({*live, *(name for name, is_alive in heartbeats.items() if is_alive)}):
        report = live.get(worker)
        state = "Online"
        if not heartbeats.get(worker, True):
            state = "No heartbeat"
        elif report and not report.queues:
            state = "Not consuming"
        by_node[logical(worker)].append({"worker": worker, "state": state, **_details(report)})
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
        "queues": ", ".join(report.queues),
        "running": f"{report.busy:,} of {report.slots:,}",
        "load": f"{report.host['load']:.2f}" if report.host else "",
        **{outcome: f"{sum(getattr(counts, outcome) for counts in tasks):,}" for outcome in _OUTCOMES},
    }
