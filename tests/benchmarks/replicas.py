"""The benchmark `replicas`: what a task costs on three brokers and three stores, and on one of each.

Both clusters are labs, so they have the same packages and use TLS. Each has one worker node of two processes.
"""

from __future__ import annotations

import contextlib
import statistics
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import psutil
import pytest
import yaml

from clusterkit.ops.build import images
from tests.benchmarks import sizing
from tests.benchmarks.processes import MeasureError, Watch, cpu_seconds
from tests.benchmarks.soak.ledger import PLAIN, Ledger
from tests.benchmarks.soak.run import APP, wait_until
from tests.support.lab.labcluster import LAB, LabCluster, new_lab

NAME: Final = "replicas"
_HOSTS: Final = (1, 3)
_BULK, _SINGLY = "`submit_many`", "A loop of `delay()`"
_TASKS: Final = {_BULK: 5_000, _SINGLY: 500}
#: The table's groups of processes, with the start of their units' names.
_UNITS: Final = {"RabbitMQ": "rabbitmq", "Valkey": "valkey", "Workers": "worker-", "Flower": "flower"}
_ALL, _PRODUCER = "All", "Producer"

Groups = dict[str, list[psutil.Process]]


@dataclass(frozen=True)
class Result:
    """One run of a workload."""

    work: str
    hosts: int
    tasks: int
    seconds: float
    cpu: dict[str, float]
    """Milliseconds per task, by group of processes."""


def measure(say: Callable[[str], None], *, repeats: int, quick: bool) -> Iterator[Result]:
    """Deploy both labs, run each workload on them in turn, and delete them.

    Raises:
        MeasureError: There is no Docker engine, a command failed, or a result is missing or wrong.
    """
    if problem := images.engine_problem():
        raise MeasureError(f"BENCH={NAME} needs a Docker engine: {problem}")
    try:
        with contextlib.ExitStack() as stack:
            say("Creating the hosts")
            labs = {hosts: stack.enter_context(new_lab(f"{LAB}-r{hosts}", hosts)) for hosts in _HOSTS}
            say("Deploying both clusters")
            with ThreadPoolExecutor() as threads:
                groups = dict(zip(labs, threads.map(_deploy, labs.values()), strict=True))
            ledgers = {hosts: Ledger(lab.producer()) for hosts, lab in labs.items()}
            for work, tasks in _TASKS.items():
                for hosts in _HOSTS:  # warm up
                    _run(work, hosts, tasks // 20, ledgers[hosts], groups[hosts])
                for pair in range(repeats):
                    for hosts in reversed(_HOSTS) if pair % 2 else _HOSTS:
                        yield _run(
                            work, hosts, tasks // 10 if quick else tasks, ledgers[hosts], groups[hosts]
                        )
    except pytest.fail.Exception as error:  # how a lab reports a failed command
        raise MeasureError(str(error)) from None


def _deploy(lab: LabCluster) -> Groups:
    """Deploy the app, and return the main processes of the hosts and of their services."""
    settings = {
        "celery_app": "soakapp:app",
        "app_source": str(APP),
        "service_backend": "systemd",
        "queues": {"default": {}},
        "worker_nodes": [{"name": "default", "queues": ["default"], "concurrency": 2, "hosts": ["h1"]}],
    }
    lab.variables.write_text(yaml.safe_dump(settings), encoding="utf-8")
    lab.up()
    containers = [lab.container(host) for host in lab.model.hosts]
    pids = images.docker("inspect", "--format", "{{.State.Pid}}", *containers).split()
    groups = {_ALL: [psutil.Process(int(pid)) for pid in pids]}
    services = [process for systemd in groups[_ALL] for process in systemd.children()]
    for name, unit in _UNITS.items():
        groups[name] = [process for process in services if f"/clusterkit-{unit}" in _control_groups(process)]
        if not groups[name]:
            raise MeasureError(f"no process of {name} is visible; the Docker engine must run on this machine")
    return groups


def _control_groups(process: psutil.Process) -> str:
    with contextlib.suppress(OSError):
        return Path(f"/proc/{process.pid}/cgroup").read_text(encoding="utf-8")
    return ""


def _run(work: str, hosts: int, tasks: int, ledger: Ledger, groups: Groups) -> Result:
    watch = Watch(groups)
    started = time.monotonic()
    own_cpu = time.process_time()
    if work == _BULK:
        ledger.send(PLAIN, tasks)
    else:
        ledger.send_singly(tasks)
    own_cpu = time.process_time() - own_cpu
    batch = ledger.batches[-1]
    wait_until(ledger.app.AsyncResult(batch.task_id(tasks - 1)).ready, "the last task has finished")
    wait_until(lambda: not any(ledger.wrong_results(batch)), "every task has the right result")
    seconds = time.monotonic() - started
    wait_until(lambda: _is_idle(groups["Flower"]), "Flower has processed all events")
    used = watch.used() | {_PRODUCER: own_cpu}
    used[_ALL] += own_cpu
    return Result(work, hosts, tasks, seconds, {name: 1_000 * cpu / tasks for name, cpu in used.items()})


def _is_idle(processes: list[psutil.Process]) -> bool:
    before = cpu_seconds(processes)
    time.sleep(0.3)
    return cpu_seconds(processes) - before < 0.03


def markdown(results: list[Result]) -> str:
    """Return a table of the medians."""
    parts = [*_UNITS, _PRODUCER]
    rows = []
    for work in _TASKS:
        for hosts in _HOSTS:
            runs = [result for result in results if (result.work, result.hosts) == (work, hosts)]
            totals = [run.cpu[_ALL] for run in runs]
            rows.append(
                [
                    f"{work}, {runs[0].tasks:,} tasks",
                    str(hosts),
                    f"**{statistics.median(totals):.2f}** ({min(totals):.2f} to {max(totals):.2f})",
                    *(f"{statistics.median(run.cpu[name] for run in runs):.2f}" for name in parts),
                    f"{statistics.median(run.tasks / run.seconds for run in runs):,.0f}",
                ]
            )
    table = sizing.table(["Work", "Brokers and stores", "CPU ms per task (range)", *parts, "Tasks/s"], rows)
    return f"{table}\n\nValues are medians. Pairs of runs: {len(results) // len(rows)}."
