"""The state of the task queues, for `clusterkit queue list` and the Queues page. No worker is asked."""

from __future__ import annotations

import time
from dataclasses import asdict
from itertools import pairwise
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote

from clusterkit.runtime._queues import health
from clusterkit.runtime._queues.statistics import Queue
from clusterkit.runtime._util.durations import duration
from clusterkit.runtime.contract import counters, pauses
from clusterkit.runtime.contract.queues import DELAY_PREFIX

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence

    import redis

#: A queue's numbers, and their headings.
NUMBERS: Final = {
    "ready": "ready", "running": "running", "unacknowledged": "unacked", "deferred": "deferred",
    "consumers": "consumers", "in_rate": "in/s", "out_rate": "out/s", "wait": "wait", "empty_in": "empty in",
}  # fmt: skip
#: The length of the series of `last_hour`.
MINUTES: Final = 60
_COLUMNS: Final = (
    "name,consumers,messages,messages_ready,messages_delayed,messages_unacknowledged,message_bytes,"
    "messages_details.avg_rate,message_stats.ack_details.avg_rate,effective_policy_definition"
)


def read(get: Callable[[str], Any], store: redis.Redis, names: Sequence[str], vhost: str) -> dict[str, Any]:
    """Return ``queues`` (see docs/howto/pages.md), their ``problems``, and the number of ``delayed`` tasks.

    ``get`` requests a path of RabbitMQ's HTTP API. Its errors, and those of ``store``, propagate. Delayed
    tasks of all queues share RabbitMQ's delay queues, so the broker cannot count them by queue.
    """
    minute = "lengths_age=60&lengths_incr=5&msg_rates_age=60&msg_rates_incr=5"
    items = {
        item["name"]: {key: value for key, value in item.items() if value != []}  # RabbitMQ's empty object
        for item in get(f"queues/{quote(vhost, safe='')}?{minute}&columns={_COLUMNS}")
    }
    queues = {name: Queue.from_api(item) for name, item in items.items()}
    reports, paused = [*counters.read(store).values()], pauses.read(store, names)
    consumed = {*paused, *(name for report in reports if not report.final for name in report.queues)}
    found = [
        *health.of_queues(queues, names, _served(store, names), consumed),
        *health.of_stalls(queues, reports, paused),
    ]
    problems = [(name, f"queue {name} is not declared") for name in names if name not in queues]
    problems += [(problem.name, problem.what) for problem in found if not problem.is_remark]
    short = {name: what.removeprefix(f"queue {name} ") for name, what in problems}
    return {
        "queues": [
            {"name": name, "paused": asdict(paused[name]) if name in paused else None}
            | {"problem": short.get(name, "")}
            | _numbers(items.get(name, {"name": name}), reports, paused)
            for name in names
        ],
        "problems": [what for _, what in problems],
        "delayed": sum(
            item.get("messages", 0) for name, item in items.items() if name.startswith(DELAY_PREFIX)
        ),
    }


def last_hour(
    get: Callable[[str], Any], store: redis.Redis, names: Sequence[str], vhost: str
) -> dict[str, dict[str, list[int]]]:
    """Return each queue's ``ready``, ``processed`` and ``failed`` tasks by minute, newest first.

    ``processed`` counts acknowledgements. Like ``ready``, it is reset by a restart of the broker.
    """
    hour = "lengths_age=3600&lengths_incr=60&msg_rates_age=3600&msg_rates_incr=60"
    columns = "name,messages_ready_details,message_stats.ack_details"
    items = {item["name"]: item for item in get(f"queues/{quote(vhost, safe='')}?{hour}&columns={columns}")}
    # With a range, RabbitMQ's total also ends at the last whole minute.
    totals = {
        item["name"]: (item.get("message_stats") or {}).get("ack", 0)
        for item in get(f"queues/{quote(vhost, safe='')}?columns=name,message_stats.ack")
    }
    now = int(time.time() // 60)
    minutes = range(now, now - MINUTES, -1)
    found: dict[str, dict[str, list[int]]] = {}
    for name in names:
        item = items.get(name, {})
        stats = item.get("message_stats") or {}  # RabbitMQ's empty object is []
        acknowledged = [totals.get(name, 0), *_samples(stats, "ack_details")]
        found[name] = {
            "ready": _samples(item, "messages_ready_details"),
            "processed": [max(later - earlier, 0) for later, earlier in pairwise(acknowledged)][:MINUTES],
            "failed": counters.failures(store, name, minutes),
        }
    return found


def _samples(item: dict[str, Any], key: str) -> list[int]:
    return [sample["sample"] for sample in (item.get(key) or {}).get("samples", ())]


def _served(store: redis.Redis, names: Sequence[str]) -> set[str]:
    """Return the queues that must have a consumer: all but those whose nodes may all scale to zero."""
    expected = counters.expected(store)
    nodes = [
        *expected.get("external", {}).values(),
        *((node, False) for node in expected.get("nodes", {}).values()),
    ]
    return {name for name in names if {optional for queues, optional in nodes if name in queues} != {True}}


def _numbers(item: dict[str, Any], reports: list[counters.Report], paused: Collection[str]) -> dict[str, Any]:
    queue = Queue.from_api(item)
    if not queue.counted:
        return dict.fromkeys(NUMBERS)
    name, ready = queue.name, queue.ready
    out = max(item.get("message_stats", {}).get("ack_details", {}).get("avg_rate", 0), 0)
    growth = item.get("messages_details", {}).get("avg_rate", 0)
    is_served = queue.consumers and name not in paused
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
        "wait": wait(ready, out) if is_served else None,
        "empty_in": (ready / -growth if is_served and growth < 0 else None) if ready else 0,
    }


def wait(ready: int, out_rate: float) -> float | None:
    """Return the seconds until the last of a queue's ``ready`` tasks starts, or None if no task leaves it.

    ``out_rate`` is the number of tasks per second that leave this queue (Little's law).
    """
    return ready / (out_rate or 1) if out_rate or not ready else None


def shown(key: str, value: float | None) -> str:
    """Format the ``value`` of one of a queue's `NUMBERS`."""
    if value is None:
        return "unknown"
    if key in {"wait", "empty_in"}:
        return duration(round(value))
    return f"{value:,.1f}" if key.endswith("_rate") else f"{value:,}"
