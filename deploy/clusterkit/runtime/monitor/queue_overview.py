"""The state of the task queues, for `clusterkit queue list` and the Queues page. No worker is asked."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING, Any, Final

from clusterkit.runtime.contract import counters
from clusterkit.runtime.core.store import node_reports, paused_queues
from clusterkit.runtime.monitor import observe
from clusterkit.runtime.monitor.durations import duration
from clusterkit.runtime.monitor.queues import backlog, health, statistics

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence

    import redis

    from clusterkit.runtime.monitor.queues.statistics import Queue

#: A queue's numbers, and their headings.
NUMBERS: Final = {
    "ready": "waiting", "running": "running", "unacknowledged": "unacked", "deferred": "deferred",
    "consumers": "consumers", "in_rate": "in/s", "out_rate": "out/s", "wait": "wait", "empty_in": "empty in",
}  # fmt: skip
#: The headings on a terminal. With "waiting" for RabbitMQ's word, they would not fit in 80 columns.
SHORT_HEADINGS: Final = tuple((NUMBERS | {"ready": "ready"}).values())
#: Seconds after which a node's report no longer says what the node runs.
_OVERDUE: Final = 2 * counters.INTERVAL


def read(get: Callable[[str], Any], store: redis.Redis, names: Sequence[str], vhost: str) -> dict[str, Any]:
    """Return ``queues`` (docs/reference/pages.md), their ``problems`` and the number of ``delayed`` tasks.

    ``get`` requests a path of RabbitMQ's HTTP API. Its errors, and those of ``store``, propagate. Delayed
    tasks of all queues share RabbitMQ's delay queues, so the broker cannot count them by queue. A number
    is None while the broker has no statistics for it, as after a restart or a leader change.
    """
    queues = statistics.with_samples(statistics.read(get, vhost), get, vhost)
    by_node, paused = node_reports.read(store), paused_queues.read(store, names)
    current = [by_node[node] for node in by_node.keys() - overdue(store, by_node)]
    problems = [(problem.subject, problem.what) for problem in observe.queue_problems(store, names, queues)]
    short = {name: what.removeprefix(f"queue {name} ") for name, what in problems}
    return {
        "queues": [
            {"name": name, "paused": asdict(paused[name]) if name in paused else None}
            | {"problem": short.get(name, "")}
            | _numbers(queues.get(name), current, paused)
            for name in names
        ],
        "problems": [what for _, what in problems],
        "delayed": health.delayed_tasks(queues) if queues else None,
    }


def overdue(store: redis.Redis, nodes: Collection[str]) -> set[str]:
    """Return those of the Celery ``nodes`` that have missed a report. No clock is compared with another."""
    with store.pipeline(transaction=False) as commands:
        for node in nodes:
            commands.pttl(counters.PREFIX + node)
        left = zip(nodes, commands.execute(), strict=True)
    return {node for node, milliseconds in left if counters.KEPT - milliseconds / 1000 > _OVERDUE}


def _numbers(queue: Queue | None, reports: list[counters.Report], paused: Collection[str]) -> dict[str, Any]:
    if not queue or not queue.counted:
        return dict.fromkeys(NUMBERS) | {"trend": None, "is_late": False, "occupants": {}}
    name, ready, samples = queue.name, queue.ready, queue.samples
    out, growth = samples.mean_out_rate, samples.growth
    is_served = queue.consumers and name not in paused
    late = backlog.lateness(queue, reports) if is_served and ready else None
    is_shrinking = is_served and growth < 0 and samples.trend != "growing"
    # The minute's average includes the idle time before a backlog, and the tasks before a stall.
    rate = 0 if late and late.stuck else samples.out_rate() or out
    # The fast path does not track its tasks one by one, but a node with one queue runs nothing else.
    running = sum(
        report.busy if report.queues == (name,) else report.running.get(name, 0) for report in reports
    )
    return {
        "ready": ready,
        "running": min(running, queue.unacknowledged),  # a report is older than the broker's count
        "unacknowledged": queue.unacknowledged,
        "deferred": sum(report.deferred.get(name, 0) for report in reports),
        "consumers": queue.consumers,
        "in_rate": max(out + growth, 0),  # RabbitMQ's publish rate omits delayed tasks
        "out_rate": out,
        "wait": wait(ready, rate) if is_served else None,
        "empty_in": (ready / -growth if is_shrinking else None) if ready else 0,
        "trend": samples.trend if ready else "steady",
        "is_late": late is not None,
        "occupants": backlog.occupants(name, reports) if queue.unacknowledged else {},
    }


def wait(ready: int, out_rate: float) -> float | None:
    """Return the seconds until the last of a queue's ``ready`` tasks starts, or None if no task leaves it.

    ``out_rate`` is the number of tasks per second that leave this queue (Little's law).
    """
    return ready / (out_rate or 1) if out_rate or not ready else None


def cell(queue: dict[str, Any], key: str) -> str:
    """Format one of the `NUMBERS` of a ``queue`` that `read` has returned."""
    return "growing" if key == "empty_in" and queue["trend"] == "growing" else shown(key, queue[key])


def shown(key: str, value: float | None) -> str:
    """Format the ``value`` of one of a queue's `NUMBERS`."""
    if value is None:
        return "unknown"
    if key in {"wait", "empty_in"}:
        return duration(round(value))
    return f"{value:,.1f}" if key.endswith("_rate") else f"{value:,}"
