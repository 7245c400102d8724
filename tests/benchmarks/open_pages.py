"""Measure the workers' rate with and without open pages in Flower.

    .venv/bin/python -m tests.benchmarks.open_pages [TASKS]

This deploys a local cluster, sends 300,000 tasks by default, and destroys the cluster at the end. It
alternates 5 s windows. In every other one, three tabs of each page update once, as open tabs do. The rate
varies by more than the pages cost, so their CPU time is also measured, on a paused queue.
"""

from __future__ import annotations

import statistics
import sys
import tempfile
import time
from pathlib import Path

import httpx
import psutil
from rich.console import Console

from clusterkit.ops.operations import pause
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime.bulk import submit_many
from tests.support.harness import PORT_BASE, WAIT_TIMEOUT, LocalCluster, new_cluster

_say = Console().out


def window(web: httpx.Client, paths: list[str]) -> float:
    """Load ``paths``, wait until 5 s have passed, and return the seconds taken."""
    started = time.monotonic()
    for path in paths:
        web.get(path).raise_for_status()
    time.sleep(max(started + 5 - time.monotonic(), 0))
    return time.monotonic() - started


def measure(cluster: LocalCluster, web: httpx.Client, tasks: int) -> None:
    """Print the machine's CPU use and the workers' rate, by number of open pages."""
    app = cluster.producer()
    failed = app.send_task("tasks.probes.fail")
    failed.get(timeout=WAIT_TIMEOUT, propagate=False)
    tabs = ["queues", "schedule", "tasks?state=failed", f"task/{failed.id}"] * 3
    alternating = [[], tabs, tabs, []]

    pause.pause(cluster.model, "default", "or the workers keep up with the producer", _say)
    submit_many("tasks.probes.echo", range(tasks), app=app, ignore_result=True)
    window(web, tabs)
    usage: dict[int, list[float]] = {}
    for paths in alternating * 2:
        psutil.cpu_percent()
        window(web, paths)
        usage.setdefault(len(paths), []).append(psutil.cpu_percent())

    pause.resume(cluster.model, "default", _say)
    window(web, [])
    rates: dict[int, list[float]] = {}
    for paths in alternating * 6:
        before = cluster.waiting("default")
        seconds = window(web, paths)
        after = cluster.waiting("default")
        if not after:  # the workers were idle for part of this window
            break
        rates.setdefault(len(paths), []).append((before - after) / seconds)

    for unit, measured in (("% CPU while paused", usage), ("tasks/s", rates)):
        for pages, values in measured.items():
            spread = f"{min(values):.0f} to {max(values):.0f} in {len(values)} windows"
            _say(f"{pages} open pages: {statistics.mean(values):.0f} {unit} ({spread})")


def main(tasks: int = 300_000) -> None:
    """Deploy the cluster, and measure."""
    with tempfile.TemporaryDirectory() as folder:
        cluster = new_cluster(f"pages{PORT_BASE}", Path(folder))
        try:
            cluster.up()
            url = f"http://127.0.0.1:{cluster.model.ports.flower}"
            login = ("admin", secrets.of(cluster.model).flower["admin"])
            with httpx.Client(base_url=url, auth=login, timeout=WAIT_TIMEOUT, trust_env=False) as web:
                measure(cluster, web, tasks)
        finally:
            cluster.make("cluster-destroy", "YES=1")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
