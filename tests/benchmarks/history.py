"""The benchmark `history`: Flower's CPU time, memory and search, on the systems of `everyday`.

The CPU time is measured with real tasks. Running a million would take an hour, so the rest are only events,
which reach each Flower through its broker.
"""

from __future__ import annotations

import json
import statistics
import tempfile
import time
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

import httpx
import kombu
from celery.events import get_exchange

from clusterkit.runtime.contract import notices
from tests.benchmarks.everyday import run as everyday
from tests.benchmarks.everyday import systems
from tests.benchmarks.everyday.systems import KIT, OTHER, STOCK, System
from tests.benchmarks.processes import MeasureError, cpu_seconds, mebibytes
from tests.benchmarks.report import number
from tests.benchmarks.soak.run import wait_until
from tests.support.inputs.task_events import event, run

NAME: Final = "history"
#: Stock Flower keeps 100,000 tasks, and the Flower of 1.0.0rc1 10,000.
_TASKS: Final = {KIT: 1_000_000, OTHER: 10_000, STOCK: 100_000}
#: Tasks per message, and between two waits for Flower.
_MESSAGE: Final = 50
_BLOCK: Final = {KIT: 20_000, OTHER: 2_000, STOCK: 2_000}
_SEARCHES: Final = 10

#: Figures by title and system.
Results = dict[str, dict[str, float]]


def measure(
    log: Callable[[str], None], *, against: Path | None, repeats: int, port_base: int, quick: bool
) -> Results:
    """Measure each system. Raise `MeasureError` if a search does not return exactly the wanted task."""
    results: Results = {}

    def add(title: str, system: System, value: float) -> None:
        log(f"{system.name}: {title}: {number(value)}")
        results.setdefault(title, {})[system.name] = value

    with (
        tempfile.TemporaryDirectory() as folder,
        systems.started(Path(folder), against, port_base, 0) as running,
    ):
        counts = {system.name: 500 if quick else _TASKS[system.name] for system in running}
        with ThreadPoolExecutor() as threads:
            costs = list(threads.map(_fill, running, counts.values()))
        for system, cost in zip(running, costs, strict=True):
            add("Tasks", system, counts[system.name])
            add("Search for an argument, ms", system, _search(system, counts[system.name]))
            add("Memory (RSS), MiB", system, mebibytes(system.processes["Flower"]))
            add("CPU ms per task: only events", system, cost)
        files = Path(running[0].processes["Flower"][0].cwd()).iterdir()
        add("Bytes of disk per task", running[0], sum(file.stat().st_size for file in files) / counts[KIT])
        kits = [system for system in running if system.name != STOCK]
        for work in ("loop", "group"):
            count = 100 if quick else everyday.WORK[work].count
            used: dict[str, list[float]] = {system.name: [] for system in kits}
            for turn in range(repeats):
                for system in kits[:: -1 if turn % 2 else 1]:
                    result = everyday.run_once(work, count, system, Path(folder) / "producer.log")
                    used[system.name].append(result.cpu["Flower"])
            for system in kits:
                add(f"CPU ms per task: {work} of {count:,}", system, statistics.median(used[system.name]))
    return results


def _task_id(index: int) -> str:
    return str(uuid.uuid5(uuid.NAMESPACE_OID, str(index)))


def _customer(index: int) -> str:
    return f"customer{index}@example.org"


def _client(system: System) -> httpx.Client:
    return httpx.Client(base_url=system.flower_url, timeout=60, trust_env=False)


def _fill(system: System, count: int) -> float:
    """Publish the events of ``count`` tasks. Return Flower's CPU time in ms per task."""
    before = cpu_seconds(system.processes["Flower"])
    block = _BLOCK[system.name]
    with kombu.Connection(system.broker_url) as broker, _client(system) as client:

        def publish(events: list[dict[str, Any]], exchange: Any) -> None:
            body = json.dumps(events)
            kombu.Producer(broker, exchange).publish(body, "task.multi", content_type="application/json")

        def wait_for(index: int) -> None:
            path = f"api/task/info/{_task_id(index)}"
            wait_until(lambda: "SUCCESS" in client.get(path).text, f"{system.name} shows task {index}")

        for start in range(0, count, _MESSAGE):
            if start > block and not start % block:
                wait_for(start - block)
            events = [
                each | {"clock": 3 * index + step + 1, "pid": 1}
                for index in range(start, start + _MESSAGE)
                for step, each in enumerate(
                    run(_task_id(index), time.time() - 3, args=repr((_customer(index), 42)))
                )
            ]
            if system.name == KIT:  # the others get no announcements
                sent = [each | event("sent", each["uuid"], each["published"]) for each in events[::3]]
                publish(sent, kombu.Exchange(notices.EXCHANGE, no_declare=True))
            publish(events, get_exchange(broker))
        wait_for(count - 1)
    return 1_000 * (cpu_seconds(system.processes["Flower"]) - before) / count


def _search(system: System, count: int) -> float:
    """Return the median milliseconds of searches for tasks of all ages."""
    seconds = []
    with _client(system) as client:
        for index in range(_MESSAGE - 1, count, count // _SEARCHES):
            reply = client.get("api/tasks", params={"search": _customer(index)})
            if not reply.is_success or list(reply.json()) != [_task_id(index)]:
                raise MeasureError(f"{system.name} did not find task {index}: {reply.text[:500]}")
            seconds.append(reply.elapsed.total_seconds())
    return 1_000 * statistics.median(seconds)


def markdown(results: Results) -> str:
    """Return a table with a column for each system."""
    names = list(results["Tasks"])
    rows = [["Flower", *names], ["---", *["---:"] * len(names)]]
    for title, values in results.items():
        rows.append([title, *(number(values[name]) if name in values else "" for name in names)])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)
