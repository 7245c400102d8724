"""The state of the task queues, for `clusterkit queue list` and the Queues page. No worker is asked."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING, Any, Final

from clusterkit.runtime.contract import counters
from clusterkit.runtime.core.store import node_reports, paused_queues
from clusterkit.runtime.monitor import observe
from clusterkit.runtime.monitor.queues import backlog, health, statistics

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence

    import redis

    from clusterkit.runtime.monitor.queues.statistics import Queue

#: A queue's numbers, and their headings.
NUMBERS: Final = {
    "ready": "waiting", "running": "running", "unacknowledged": "unacked", "deferred": "deferred",
    "consumers": "consumers", "in_rate": "in/s", "out_rate": "out/s", "wait": "wait",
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
    waits = backlog.read(store)
    current = [by_node[node] for node in by_node.keys() - overdue(store, by_node)]
    problems = [(problem.subject, problem.what) for problem in observe.queue_problems(store, names, queues)]
    short = {name: what.removeprefix(f"queue {name} ") for name, what in problems}
    return {
        "queues": [
            {"name": name, "paused": asdict(paused[name]) if name in paused else None}
            | {"problem": short.get(name, "")}
            | _numbers(queues.get(name), waits.of(name), current, paused)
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


def _numbers(
    queue: Queue | None, wait: backlog.Wait, reports: list[counters.Report], paused: Collection[str]
) -> dict[str, Any]:
    if not queue or not queue.counted:
        return dict.fromkeys(NUMBERS) | {"is_late": False, "reason": "", "occupants": {}}
    name, ready = queue.name, queue.ready
    out, growth = queue.samples.mean_out_rate, queue.samples.growth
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
        "wait": wait.seconds,
        "is_late": wait.is_late,
        "reason": backlog.reason(queue, wait, reports, paused) if wait.is_late else "",
        "occupants": backlog.occupants(name, reports) if queue.unacknowledged else {},
    }


def cell(queue: dict[str, Any], key: str) -> str:
    """Format one of the `NUMBERS` of a ``queue`` that `read` has returned."""
    return shown(key, queue[key])


def shown(key: str, value: float | None) -> str:
    """Format the ``value`` of one of a queue's `NUMBERS`."""
    if value is None:
        return "unknown"
    if key == "wait":
        return backlog.shown(value)
    return f"{value:,.1f}" if key.endswith("_rate") else f"{value:,}"
