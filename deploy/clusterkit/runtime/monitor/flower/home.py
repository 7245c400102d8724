"""The home page: the cluster's problems and load now, and what happened in the last hour, day or week."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from typing import Any, Final

from redis.exceptions import RedisError

from clusterkit.runtime.errors import BadInputError, ClusterkitError
from clusterkit.runtime.monitor.catalogue import Severity
from clusterkit.runtime.monitor.durations import duration
from clusterkit.runtime.monitor.flower import timeline, trends
from clusterkit.runtime.monitor.flower.api import HISTORY
from clusterkit.runtime.monitor.flower.page import Page
from clusterkit.runtime.monitor.flower.site import WATCH_INTERVAL
from clusterkit.runtime.monitor.flower.workers import read_nodes
from clusterkit.runtime.monitor.history import summary
from clusterkit.runtime.monitor.history.queries import Filter, HistoryError
from clusterkit.runtime.monitor.history.schema import HOUR

#: A summary is reused for this multiple of its CPU time, which is 1 s for a day of 100 busy task names.
_REUSE: Final = 30


class _Past(summary.Summary):
    period: str
    names: list[str]


#: Period, task name and queue -> when the summary expires on the monotonic clock, and the summary.
_summaries: Final[dict[tuple[str, str, str], tuple[float, _Past]]] = {}
_lock: Final = threading.Lock()


class HomePage(Page):
    """Serves the page. The query arguments `period`, `name` and `queue` select the history."""

    name, path, tab, is_live = "main", "/", "Overview", True

    async def contents(self, *_: str) -> dict[str, object]:
        """Return the present state and the history. Either is shown even if the other cannot be read."""
        period = self.get_query_argument("period", "")
        if period and period not in summary.PERIODS:
            raise BadInputError(f"unknown period {period!r}", next_step="choose hour, day or week")
        chosen = {key: self.get_query_argument(key, "") for key in ("name", "queue")}
        nodes = await read_nodes(self)
        values = await asyncio.to_thread(self._present) | {
            "online": f"{sum(node['state'] in {'Online', 'Reporting'} for node in nodes)} of {len(nodes)}",
            "remarks": [
                finding.what for finding in self.findings if finding.severity is not Severity.PROBLEM
            ],
            "chosen": chosen,
            "queues": [*self.site.file.queues],
        }
        events: list[summary.Release | summary.Outage | summary.Burst | timeline.Row] = []
        try:
            past = await asyncio.to_thread(_past, period, **chosen)
            values, since, events = values | past, past["since"], [*past["events"]]
        except HistoryError as error:
            since = int(time.time()) - summary.PERIODS[period or "day"][0]
            values |= {"charts": None, "since": since, "history_error": str(error)}
        events += await asyncio.to_thread(self._events, since)
        return values | {"events": sorted(events, key=lambda event: event["time"], reverse=True)}

    def _present(self) -> dict[str, object]:
        counts: dict[str, int | None] = {}
        queues = []
        with contextlib.suppress(ClusterkitError, RedisError):  # the banner reports it
            overview = self.site.current_queues()
            queues, counts["delayed"] = overview["queues"], overview["delayed"]
            if all(queue["ready"] is not None for queue in queues):
                counts |= {key: sum(queue[key] for queue in queues) for key in ("ready", "running")}
        with contextlib.suppress(HistoryError):  # it is shown in place of the charts
            counts["failed"] = HISTORY.count(Filter(state="FAILURE"), -1)
        recent = self.site.cached(trends.Trends(tuple(self.site.file.queues)), trends.FRESH)
        return {"counts": counts, "queue_rows": queues, "trends": recent}

    def _events(self, since: float) -> list[timeline.Row]:
        events = [*timeline.of_incidents(self.site.incidents.since(since))]
        with contextlib.suppress(RedisError):  # the banner reports it
            events += timeline.of_repairs(self.site.cached(self.site.journal.recent), since)
        return events

    def get_template_namespace(self) -> dict[str, Any]:
        """Add what only this page's template needs."""
        return super().get_template_namespace() | {"periods": summary.PERIODS, "lasted": _lasted}


def _lasted(seconds: float) -> str:
    return (
        f"Lasted about {duration(round(seconds))}." if seconds >= WATCH_INTERVAL else "Lasted a few seconds."
    )


def _past(period: str, name: str, queue: str) -> _Past:
    period = period or ("day" if HISTORY.coverage().since < time.time() - HOUR else "hour")
    key = (period, name, queue)
    with _lock:
        for old, (expires, _) in list(_summaries.items()):
            if expires < time.monotonic():
                del _summaries[old]
        if key not in _summaries:
            started = time.thread_time()
            summarised = summary.read(HISTORY, period, time.time(), name, queue)
            values: _Past = {**summarised, "period": period, "names": HISTORY.names()}
            _summaries[key] = (time.monotonic() + _REUSE * (time.thread_time() - started), values)
        return _summaries[key][1]
