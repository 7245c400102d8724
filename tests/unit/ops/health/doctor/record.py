"""Record a cluster's facts for the doctor tests (``healthy.json``, ``ill.json``).

    .venv/bin/python tests/unit/ops/health/doctor/record.py CLUSTER tests/unit/ops/health/doctor/ill.json

Values that no rule uses are omitted: most worker statistics, task arguments and password hashes.
"""

from __future__ import annotations

import json
import sys
from dataclasses import asdict
from pathlib import Path
from typing import Any

from rich.console import Console

from clusterkit.ops.cli.options import load
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.health.doctor import doctor
from clusterkit.ops.health.facts import ClusterState
from clusterkit.ops.operations.deploy import prepare

RECORDED = ("now", "version", "workers", "schedule", "tasks", "backed_up", "secrets_changed")
#: The keys that the rules use, by control command.
KEPT = {
    "stats": ("pool", "prefetch_count", "total", "clusterkit_replaced"),
    "active_queues": ("name",),
    "active": ("name", "time_start", "delivery_info"),
    "reserved": ("name", "time_start", "delivery_info"),
}


def shortened(found: ClusterState) -> dict[str, Any]:
    """Return the facts as JSON-compatible values, without the inventory and unused values."""
    answers = {name: getattr(found, name) for name in RECORDED}
    answers |= {"brokers": [asdict(node) for node in found.brokers], "refused": found.hosts.refused}
    answers["store"] = _only(("used_memory", "maxmemory"), found.store)
    for name in ("access", "expected_access"):
        answers[name] = _only(("users", "permissions", "topic_permissions"), getattr(found, name))
    for user in (*found.access["users"], *found.expected_access["users"]):
        user["password_hash"] = f"hash of {user['name']}"
    for command, names in KEPT.items():
        for node, reply in answers["workers"][command].items():
            one_or_many = (
                [_only(names, item) for item in reply] if isinstance(reply, list) else _only(names, reply)
            )
            answers["workers"][command][node] = one_or_many
    temporary = ("celeryev", ".reply.")
    answers["queues"] = [
        queue.to_json() for name, queue in found.queues.items() if not any(part in name for part in temporary)
    ]
    return answers


def _only(names: tuple[str, ...], item: dict[str, Any]) -> dict[str, Any]:
    return {name: item[name] for name in names if name in item}


def _lines(value: Any, depth: int = 0) -> str:
    """Return JSON with a line for each item of a list, and for each key of the upper levels."""
    blanks = " " * (depth + 1)
    if isinstance(value, dict) and value and depth < 2:
        inner = (f"{blanks}{json.dumps(key)}: {_lines(item, depth + 1)}" for key, item in value.items())
        return "{\n" + ",\n".join(inner) + "}"
    if isinstance(value, list) and value and isinstance(value[0], dict):
        return "[\n" + ",\n".join(f"{blanks}{json.dumps(item)}" for item in value) + "]"
    return json.dumps(value)


if __name__ == "__main__":
    _, name, path = sys.argv
    with Progress(f"cluster {name}: answers", [prepare.PREFLIGHT], Console(stderr=True)) as progress:
        progress.start(prepare.PREFLIGHT)
        recorded = doctor.collect(load(name), lambda: prepare.check_hosts(load(name), progress), dict)
    Path(path).write_text(_lines(shortened(recorded)) + "\n", encoding="utf-8")
