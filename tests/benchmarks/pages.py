"""Time the first view of the failed tasks, grouped by error, beside the Failures page of 1.0.0rc2.

    .venv/bin/python -m tests.benchmarks.pages --against ../rc2 [--failures 60000] [--repeats 3]

This deploys a local cluster, and destroys it at the end. Each view is the first of a newly started Flower.
"""

from __future__ import annotations

import argparse
import contextlib
import statistics
import subprocess
import tempfile
import time
import uuid
from dataclasses import replace
from itertools import chain
from pathlib import Path

import httpx
import psutil
from rich.console import Console

from clusterkit.ops.queues import dead_letters, transport
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.contract.headers import FAILURE
from clusterkit.runtime.monitor.history import schema
from clusterkit.runtime.monitor.history.queries import Filter, History
from clusterkit.runtime.monitor.history.writer import Writer
from clusterkit.runtime.monitor.queues.dead_message import FAILURES, Selection
from tests.support.harness import PORT_BASE, WAIT_TIMEOUT, LocalCluster, eventually, new_cluster
from tests.support.inputs.task_events import run

_ERRORS = ("KeyError", "TimeoutError", "ValueError", "OSError", "RuntimeError")
_BATCH = 1_000
_say = Console().out


def fill(cluster: LocalCluster, total: int) -> None:
    """Fail one task, and copy it with other ids and errors into the queue and into the history."""
    task_id = cluster.producer().send_task("tasks.probes.fail", ["no stock"]).id
    path = cluster.home / "flower/state" / schema.FILE
    eventually(lambda: History(path).kept(Filter()), what="the history has the failure")
    eventually(lambda: cluster.waiting(FAILED), what="the task has failed")
    (failed,) = dead_letters.show(cluster.model, Selection((task_id,), source=FAILURES), print)
    with cluster.without("flower"), transport.connected(cluster.model) as connection:
        writer = Writer(path)
        for start in range(1, total, _BATCH):
            events = []
            for number in range(start, min(start + _BATCH, total)):
                kind, copy_id = _ERRORS[number % len(_ERRORS)], str(uuid.uuid4())
                error = f"{kind}('order {number}')"
                record = failed.message.headers[FAILURE] | {"kind": kind, "error": error}
                headers = failed.message.headers | {"id": copy_id, FAILURE: record}
                connection.default_channel.basic_publish(
                    replace(failed.message, headers=headers).to_publish(), FAILED, FAILED
                )
                events.append(run(copy_id, time.time() - 10, failed.task, "('no stock',)", error))
                events[-1][-1]["traceback"] = failed.traceback
            with writer.database:
                writer.record(chain.from_iterable(events))
        writer.database.close()
        eventually(lambda: cluster.waiting(FAILED) == total, what="all failures are queued")


def first_view(cluster: LocalCluster, path: str, total: int, *needs: subprocess.Popen[bytes]) -> float:
    """Return the seconds from the first request of ``path`` until the page has the groups of all failures."""
    login = "admin", secrets.of(cluster.model).flower["admin"]
    url = f"http://127.0.0.1:{cluster.model.ports.flower}"
    with httpx.Client(base_url=url, auth=login, timeout=WAIT_TIMEOUT, trust_env=False) as web:

        def is_up() -> bool:
            with contextlib.suppress(httpx.TransportError):
                return web.get("/queues").is_success
            return False

        def is_complete() -> bool:
            page = web.get(path).raise_for_status().text
            return "Counts by error" in page and f"Retry all {total:,}" in page

        eventually(is_up, what="Flower answers", every=0.5, needs=needs)
        eventually(lambda: cluster.waiting(FAILED) == total, what="the queue is free")
        started = time.perf_counter()
        eventually(is_complete, what="the groups", every=1)  # as the older page reloads while it reads
        return time.perf_counter() - started


def measure(cluster: LocalCluster, against: Path, folder: Path, total: int, repeats: int) -> None:
    """Print the time of both versions in each round, and the median of their ratios."""
    deployed = psutil.Process(cluster.pid_of("flower"))
    command, environment = deployed.cmdline(), deployed.environ()
    environment |= {"PYTHONPATH": str(against / "deploy"), "PYTHONDONTWRITEBYTECODE": "1"}
    fill(cluster, total)
    ratios = []
    for _ in range(repeats):
        own = first_view(cluster, "/tasks?state=failed", total)
        with cluster.without("flower"), subprocess.Popen(command, env=environment, cwd=folder) as flower:
            try:
                other = first_view(cluster, "/failures", total, flower)
            finally:
                flower.terminate()
        ratios.append(own / other)
        _say(f"This checkout: {own:.2f} s. The other: {other:.2f} s. Ratio: {own / other:.3f}")
    _say(f"Median ratio with {total:,} failed tasks: {statistics.median(ratios):.3f}")


def main() -> None:
    """Deploy the cluster, and measure."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--against", type=Path, required=True, help="a checkout of 1.0.0rc2")
    parser.add_argument("--failures", type=int, default=60_000)
    parser.add_argument("--repeats", type=int, default=3)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        cluster = new_cluster(f"pages{PORT_BASE}", Path(folder), failed_max_length=60_000)
        try:
            cluster.up()
            measure(cluster, options.against.resolve(), Path(folder), options.failures, options.repeats)
        finally:
            cluster.make("cluster-destroy", "YES=1")


if __name__ == "__main__":
    main()
