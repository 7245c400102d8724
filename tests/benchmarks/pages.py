"""Measure Flower's pages with a small and a large history: `make bench BENCH=pages`.

Running a million tasks would take an hour, so the finished ones are written to the history directly. The
waiting ones are real messages in a paused queue.
"""

import contextlib
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median
from typing import Final

import httpx

from clusterkit.runtime import client
from clusterkit.runtime.bulk import submit_many
from clusterkit.runtime.monitor.history.writer import Writer
from tests.benchmarks.everyday import systems
from tests.benchmarks.processes import MeasureError
from tests.support.clients import browser
from tests.support.harness import LocalCluster, eventually
from tests.support.inputs import task_events

NAME: Final = "pages"
#: The tasks in the history. A fifth as many wait.
SIZES: Final = (10_000, 1_000_000)
_PAGES: Final = (
    *("/", "/?period=week", "/queues", "/workers", "/schedule", "/jobs", "/tasks"),
    *("/tasks?state=failed", "/tasks?state=waiting", "/tasks?state=running", "/tasks?name=shop.task3"),
    *("/tasks?state=delayed", "/tasks?state=dropped", "/tasks?search=customer77", "/task/task-77"),
)
#: Page -> the median seconds for each size.
Results = dict[str, list[float]]


def measure(sizes: tuple[int, int], port_base: int, log: Callable[[str], None], *, repeats: int) -> Results:
    """Request each page ``repeats`` times for each of ``sizes``. Raise `MeasureError` if one fails."""
    results: Results = {page: [] for page in _PAGES}
    setup = systems.Setup(port_base, stock=False, has_idle_queue=True)
    with (
        tempfile.TemporaryDirectory(prefix="bench-") as folder,
        systems.started(Path(folder), setup) as (kit,),
    ):
        (inventory,) = Path(folder).glob("0/*")
        cluster = LocalCluster(inventory.name, inventory)
        for before, size in zip((0, *sizes), sizes, strict=False):
            log(f"recording {size:,} tasks")
            with cluster.without("flower"):
                _record(cluster.home / "flower/state/history.db", range(before, size))
            with browser.viewer(cluster) as web:
                _queue(cluster, web, (size - before) // 5)
                systems.wait_until_idle(kit, is_done=True)
                log(f"requesting pages with {size:,} tasks")
                rounds = [[_seconds(web, page) for page in _PAGES] for _ in range(repeats + 1)][1:]
            for page, seconds in zip(_PAGES, zip(*rounds, strict=True), strict=True):
                results[page].append(median(seconds))
    return results


def _record(path: Path, numbers: range) -> None:
    """Add tasks of ten names over the last 12 hours, of which one in 101 has failed."""
    writer, first, step = Writer(path), time.time() - 43_200, 43_000 / len(numbers)
    with contextlib.closing(writer.database):
        for start in range(0, len(numbers), 1_000):
            events = []
            for position, number in enumerate(numbers[start : start + 1_000], start):
                error = "" if number % 101 else f"KeyError({number % 3})"
                call = f"shop.task{number % 10}", f"('customer{number}',)"
                events += task_events.run(f"task-{number}", first + position * step, *call, error)
            with writer.database:
                writer.database.execute("BEGIN IMMEDIATE")
                writer.record(events, ())


def _queue(cluster: LocalCluster, web: httpx.Client, count: int) -> None:
    """Send ``count`` tasks that wait, and return once the history has them."""

    def has(path: str) -> bool:
        with contextlib.suppress(httpx.TransportError):  # Flower is starting
            return web.get(path).is_success
        return False

    eventually(lambda: has("/"), what="Flower answers", every=1)
    with client.connect(path=cluster.home / "client.json") as app:
        submit_many("increment", range(count - 1), app=app, queue=systems.IDLE)
        last = app.send_task("increment", [0], queue=systems.IDLE)
    eventually(lambda: has(f"/task/{last.id}"), what="the history has the waiting tasks", every=1)
    eventually(  # the pages measure a long wait again, so both sizes need one
        lambda: any(row["is_late"] for row in web.get("/queues?format=json").json()["queues"]),
        what="the queue is late",
        every=1,
    )


def _seconds(web: httpx.Client, page: str) -> float:
    time.sleep(0.25)  # Flower keeps its readings of the servers for a few seconds
    reply = web.get(page)
    if not reply.is_success:
        raise MeasureError(f"{page} answered {reply.status_code}")
    return reply.elapsed.total_seconds()


def markdown(sizes: tuple[int, int], results: Results) -> str:
    """Return a table of the medians in milliseconds, and their ratios."""
    lines = [f"| Page | {sizes[0]:,} tasks, ms | {sizes[1]:,} tasks, ms | Ratio |", "| --- |" + " ---: |" * 3]
    for page, (small, large) in results.items():
        lines.append(f"| `{page}` | {1_000 * small:.0f} | {1_000 * large:.0f} | {large / small:.2f} |")
    return "\n".join(lines)
