"""Time the kit's pages in Flower beside the Failures page of an earlier commit, which read the whole queue.

    .venv/bin/python -m tests.benchmarks.pages

This deploys a local cluster, with 10,000 failed tasks and a backlog of 100,000, and destroys it at the end.
"""

from __future__ import annotations

import contextlib
import statistics
import subprocess
import tempfile
import time
import uuid
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import httpx
import psutil
from rich.console import Console

from clusterkit.ops.queues import dead_letters, transport
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime.bulk import submit_many
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.contract.headers import FAILURE
from clusterkit.runtime.monitor.queues.dead_message import FAILURES, Selection
from tests.support.harness import PORT_BASE, ROOT, WAIT_TIMEOUT, LocalCluster, eventually, new_cluster
from tests.support.servers.ports import free_ports

_BEFORE, _FAILURES, _BACKLOG, _ROUNDS = "a9dcd34a", 10_000, 100_000, 5
_say = Console().out


def fill(cluster: LocalCluster) -> str:
    """Fail one task, and copy its record with other ids and tracebacks. Return the task's id."""
    app = cluster.producer()
    task_id: str = app.send_task("tasks.probes.fail", ["no stock"]).id
    eventually(lambda: cluster.waiting(FAILED), what="the task has failed")
    (failed,) = dead_letters.show(cluster.model, Selection((task_id,), source=FAILURES), print)
    with transport.connected(cluster.model) as connection:
        for number in range(1, _FAILURES):
            record = failed.message.headers[FAILURE] | {"traceback": f"{failed.traceback} {number}"}
            headers = failed.message.headers | {"id": str(uuid.uuid4()), FAILURE: record}
            connection.default_channel.basic_publish(
                replace(failed.message, headers=headers).to_publish(), FAILED, FAILED
            )
        eventually(lambda: cluster.waiting(FAILED) == _FAILURES, what="all failures are queued")
    submit_many("tasks.probes.echo", [()] * _BACKLOG, app=app, queue="cpu", ignore_result=True)
    return task_id


@contextlib.contextmanager
def earlier_flower(cluster: LocalCluster, folder: Path) -> Iterator[int]:
    """Run Flower with the runtime of the commit `_BEFORE`, and yield its port."""
    archive = subprocess.check_output(["git", "archive", _BEFORE, "deploy/clusterkit"], cwd=ROOT)
    subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)
    (port,), home, options = free_ports(1), cluster.home / "flower", folder / "flower.py"
    options.write_text(
        (home / "flower.py").read_text().partition("from clusterkit")[0]
        + f"port = {port}\npersistent = False\nfrom clusterkit.runtime.services import failure_page\n"
        + f"failure_page.install(retry_file={str(home / 'retry.json')!r})\n"
    )
    deployed = psutil.Process(cluster.pid_of("flower"))
    command = [f"--conf={options}" if word.startswith("--conf=") else word for word in deployed.cmdline()]
    environment = deployed.environ() | {"PYTHONPATH": str(folder / "deploy")}
    with subprocess.Popen(command, env=environment, cwd=folder) as flower:
        try:
            yield port
        finally:
            flower.terminate()


def measure(cluster: LocalCluster, folder: Path) -> None:
    """Print each page's first and median time, and the median's ratio to the earlier page."""
    login, flower = (
        ("admin", secrets.of(cluster.model).flower["admin"]),
        psutil.Process(cluster.pid_of("flower")),
    )
    with (
        cluster.without(cluster.running_slot("worker-cpu")),
        earlier_flower(cluster, folder) as port,
        httpx.Client(auth=login, timeout=WAIT_TIMEOUT, trust_env=False) as web,
    ):
        task_id, now = fill(cluster), f"http://127.0.0.1:{cluster.model.ports.flower}"
        paths = ["queues", "schedule", "failures", "failures?search=stock+9999", f"task/{task_id}"]
        urls = {path.replace(task_id, "ID"): f"{now}/{path}" for path in paths}
        urls["earlier failures"] = f"http://127.0.0.1:{port}/failures"
        times: dict[str, list[float]] = {name: [] for name in urls}
        memory = flower.memory_info().rss
        for number in range(_ROUNDS + 1):
            for name, url in urls.items():
                started = time.perf_counter()
                web.get(url).raise_for_status()
                times[name].append(time.perf_counter() - started)
                if (number, name) == (0, "failures"):
                    eventually(lambda: "Retry all 10,000" in web.get(urls["failures"]).text, what="the list")
                    _say(f"The first list was complete after {time.perf_counter() - started:.1f} s.")
                    _say(f"Flower grew by {(flower.memory_info().rss - memory) / 2**20:.0f} MiB.")
                if name.startswith(("task", "earlier")):  # the two Flowers must not wait for each other
                    eventually(lambda: cluster.waiting(FAILED) == _FAILURES, what="the queue is free")
    earlier = statistics.median(times["earlier failures"][1:])
    _say("| Page | First view, s | Median, s | Slowest, s | Median / earlier |")
    _say("| --- " * 5 + "|")
    for name, (first, *later) in times.items():
        median = statistics.median(later)
        _say(f"| {name} | {first:.2f} | {median:.2f} | {max(later):.2f} | {median / earlier:.3f} |")


def main() -> None:
    """Deploy the cluster, and measure."""
    with tempfile.TemporaryDirectory() as folder:
        cluster = new_cluster(f"pages{PORT_BASE}", Path(folder))
        try:
            cluster.up()
            measure(cluster, Path(folder))
        finally:
            cluster.make("cluster-destroy", "YES=1")


if __name__ == "__main__":
    main()
