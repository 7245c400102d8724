"""The state of the task queues, for `clusterkit queue list` and the Queues page. No worker is asked."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote

from clusterkit.runtime._util.durations import duration
from clusterkit.runtime.contract import counters, pauses
from clusterkit.runtime.contract.queues import DELAY_PREFIX

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    import redis

#: A queue's numbers, and their headings.
NUMBERS: Final = {
    "ready": "ready", "running": "running", "unacknowledged": "unacked", "deferred": "deferred",
    "consumers": "consumers", "in_rate": "in/s", "out_rate": "out/s", "wait": "wait", "empty_in": "empty in",
}  # fmt: skip
UNSERVED: Final = "has no consumer"
_COLUMNS: Final = (
    "name,consumers,messages,messages_ready,messages_delayed,messages_unacknowledged,"
    "messages_details.avg_rate,message_stats.ack_details.avg_rate,effective_policy_definition"
)


def read(get: Callable[[str], Any], store: redis.Redis, names: Sequence[str], vhost: str) -> dict[str, Any]:
    """Return ``queues`` (docs/howto/pages.md has the fields) and the number of ``delayed`` tasks.

    ``get`` requests a path of RabbitMQ's HTTP API. Its errors, and those of ``store``, propagate. Delayed
    tasks of all queues share RabbitMQ's delay queues, so the broker cannot count them by queue.
    """
    minute = "lengths_age=60&lengths_incr=5&msg_rates_age=60&msg_rates_incr=5"
    items = {one["name"]: one for one in get(f"queues/{quote(vhost, safe='')}?{minute}&columns={_COLUMNS}")}
    reports, paused = [*counters.read(store).values()], pauses.read(store, names)
    return {
        "queues": [_row(name, items.get(name, {}), reports, paused.get(name)) for name in names],
        "delayed": sum(
            one.get("messages", 0) for name, one in items.items() if name.startswith(DELAY_PREFIX)
        ),
    }


def _row(
    name: str, item: dict[str, Any], reports: list[counters.Report], pause: pauses.Pause | None
) -> dict[str, Any]:
    row: dict[str, Any] = {"name": name, "paused": pause and asdict(pause), "problem": ""}
    if "messages_ready" not in item or "consumers" not in item:  # after a declaration or a change of leader
        return row | dict.fromkeys(NUMBERS) | {"problem": "" if item else "is not declared"}
    ready = item["messages_ready"] + item.get("messages_delayed", 0)  # those wait for a redelivery
    item = {key: one for key, one in item.items() if one != []}  # RabbitMQ's form of an empty object
    out = max(item.get("message_stats", {}).get("ack_details", {}).get("avg_rate", 0), 0)
    growth = item.get("messages_details", {}).get("avg_rate", 0)
    is_served = item["consumers"] and not pause
    # The fast path does not track its tasks one by one, but a node with one queue runs nothing else.
    running = sum(one.busy if one.queues == (name,) else one.running.get(name, 0) for one in reports)
    if ready >= item.get("effective_policy_definition", {}).get("max-length", ready + 1):
        row["problem"] = f"is full with {ready} messages, and publishers are refused"
    elif ready and not item["consumers"] and not pause:
        row["problem"] = UNSERVED
    return row | {
        "ready": ready,
        "running": min(running, item["messages_unacknowledged"]),  # a report is older than the broker's count
        "unacknowledged": item["messages_unacknowledged"],
        "deferred": sum(one.deferred.get(name, 0) for one in reports),
        "consumers": item["consumers"],
        "in_rate": max(out + growth, 0),  # RabbitMQ's publish rate omits delayed tasks
        "out_rate": out,
        "wait": ready / (out or 1) if is_served and (out or not ready) else None,
        "empty_in": (ready / -growth if is_served and growth < 0 else None) if ready else 0,
    }


def shown(key: str, value: float | None) -> str:
    """Format the ``value`` of one of a queue's `NUMBERS`."""
    if value is None:
        return "unknown"
    if key in {"wait", "empty_in"}:
        return duration(round(value))
    return f"{value:,.1f}" if key.endswith("_rate") else f"{value:,}"
