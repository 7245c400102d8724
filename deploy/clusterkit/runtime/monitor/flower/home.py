"""The home page: the cluster's problems and load now, and what happened in the last hour, day or week."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from typing import Any, Final

from redis.exceptions import RedisError

from clusterkit.runtime.errors import BadInputError, ClusterkitError
from clusterkit.runtime.monitor.durations import duration, run_time
from clusterkit.runtime.monitor.flower.api import HISTORY
from clusterkit.runtime.monitor.flower.page import Page
from clusterkit.runtime.monitor.flower.workers import read_nodes
from clusterkit.runtime.monitor.history import summary
from clusterkit.runtime.monitor.history.queries import HistoryError
from clusterkit.runtime.monitor.history.schema import HOUR
from clusterkit.runtime.monitor.queues import health

#: A summary is reused for this multiple of its CPU time, which is 1 s for a day of 100 busy task names.
_REUSE: Final = 30
#: A sentence -> the filters of its tasks.
_Remarks = dict[str, dict[str, str | int]]


class _Past(summary.Summary):
    period: str
    names: list[str]


#: Period, task name and queue -> when the summary expires on the monotonic clock, and the summary.
_summaries: Final[dict[tuple[str, str, str], tuple[float, _Past]]] = {}
_lock: Final = threading.Lock()


class HomePage(Page):
    """Serves the page. The query arguments `period`, `name` and `queue` select the history."""

    name, path, is_live = "main", "/", True

    async def contents(self, *_: str) -> dict[str, object]:
        """Return the present state and the history. Either is shown even if the other cannot be read."""
        period = self.get_query_argument("period", "")
        if period and period not in summary.PERIODS:
            raise BadInputError(f"unknown period {period!r}", next_step="choose hour, day or week")
        chosen = {key: self.get_query_argument(key, "") for key in ("name", "queue")}
        counts, remarks = await asyncio.to_thread(self._present)
        nodes = await read_nodes(self)
        online = f"{sum(node['state'] == 'Online' for node in nodes)} of {len(nodes)}"
        # The banner names a killed node only when its last report has expired.
        remarks |= {
            f"worker node {node['name']} sends no heartbeat": {"worker": node["worker"]}
            for node in nodes
            if node["state"] == "No heartbeat"
        }
        values: dict[str, object] = {"counts": counts, "remarks": remarks, "online": online}
        try:
            past = await asyncio.to_thread(_past, period, **chosen)
        except HistoryError as error:
            values |= {"charts": None, "events": []}
            remarks[str(error)] = {}
        else:
            values |= past
            for event in past["events"]:
                if event["kind"] == "burst" and event["is_current"]:
                    name = event["name"]
                    remarks[f"task {name} is failing now"] = {
                        "name": name,
                        "failed_since": int(event["time"]),
                    }
        return values | {"chosen": chosen, "queues": [*self.site.file.queues]}

    def _present(self) -> tuple[dict[str, int], _Remarks]:
        counts: dict[str, int] = {}
        remarks: _Remarks = {}
        with contextlib.suppress(ClusterkitError, RedisError):  # the banner reports it
            overview = self.site.cached(self.site.queues)
            queues = overview["queues"]
            if overview["delayed"] is not None:
                counts["delayed"] = overview["delayed"]
            if all(queue["ready"] is not None for queue in queues):
                counts |= {key: sum(queue[key] for queue in queues) for key in ("ready", "running")}
            remarks |= {
                f"queue {queue['name']} is paused: {queue['paused']['reason']}": {"queue": queue["name"]}
                for queue in queues
                if queue["paused"]
            }
            retries = health.of_retries(self.site.cached(self.site.reports).values())
            remarks |= {problem.what: {"state": "RETRY"} for problem in retries}
        if self.site.recorder and (remark := self.site.recorder.period.remark):
            remarks[f"{remark}; to keep more, raise history_max_mib"] = {}
        return counts, remarks

    def get_template_namespace(self) -> dict[str, Any]:
        """Add the functions that format durations."""
        return super().get_template_namespace() | {
            "periods": summary.PERIODS,
            "duration": duration,
            "seconds": run_time,
        }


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
