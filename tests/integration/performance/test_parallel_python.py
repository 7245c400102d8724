"""Compares clusterkit with Parallel Python in sizing, load balancing and fault tolerance.

Only clusterkit's behaviour is asserted. Parallel Python's is reported in a table at the end of the run.
"""

from __future__ import annotations

import contextlib
import os
import signal
from collections import Counter
from collections.abc import Iterator
from importlib.metadata import version
from typing import Any

import pytest
from celery import Celery, group
from celery.result import GroupResult

from clusterkit.ops.remote import session
from clusterkit.runtime import client
from tests.support.harness import WAIT_TIMEOUT, LocalCluster, eventually
from tests.support.lab.labcluster import MEASUREMENTS
from tests.support.stock import parallelpython

pytestmark = [pytest.mark.long, pytest.mark.redeploys()]

#: Seconds after which an experiment with Parallel Python counts as hung.
DEADLINE = 45.0
CORES = sorted(os.sched_getaffinity(0))

NODES: list[dict[str, Any]] = [
    {"name": "cpu", "pool": "prefork", "queues": ["cpu"], "concurrency": "auto"},
    {"name": "large", "pool": "prefork", "queues": ["io"], "concurrency": 3},
    {"name": "small", "pool": "prefork", "queues": ["io"], "concurrency": 1},
    {"name": "default", "pool": "prefork", "queues": ["default"], "concurrency": 2},
]


@pytest.fixture(scope="module")
def cluster(shared: LocalCluster) -> LocalCluster:
    """A cluster with two nodes of unequal size, deployed with CPU affinity for one core."""
    shared.settings(worker_nodes=NODES)
    shared.deployed = ""
    with on_one_core():  # with FULL=1, the command is not forked from a server that may use all cores
        shared.make("cluster-up", "FULL=1", "ALLOW_MISSING=1")
    return shared


@pytest.fixture(scope="module")
def table() -> Iterator[list[tuple[str, str, str]]]:
    """Rows of (feature, clusterkit, Parallel Python), printed with the other measurements."""
    rows = [("", "the kit", f"Parallel Python (ppft {version('ppft')})")]
    yield rows
    widths = [max(len(row[column]) for row in rows) for column in range(3)]
    for row in rows:
        MEASUREMENTS.append(
            "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip()
        )


@contextlib.contextmanager
def on_one_core() -> Iterator[None]:
    """Restrict processes started in the block to one core, as taskset or a container's cpuset does."""
    os.sched_setaffinity(0, CORES[:1])
    try:
        yield
    finally:
        os.sched_setaffinity(0, CORES)


def send_sleep_tasks(app: Celery, seconds: float, number: int) -> GroupResult:
    tasks = group(app.signature("tasks.probes.sleep", [seconds], queue="io") for _ in range(number))
    sent: GroupResult = tasks.apply_async()
    return sent


def by_node(result: GroupResult) -> Counter[str]:
    """Count the tasks of each node, in whichever of its slots it runs (`large@host`, `large.b@host`)."""
    return Counter(task.worker.partition("@")[0].partition(".")[0] for task in result.results)


def hung(seen: dict[str, Any]) -> str:
    verdict = f"{seen.get('done', 0)} of {seen.get('jobs', '?')} jobs done"
    return f"{verdict}, then it hung" if seen["hung"] else verdict


def test_auto_concurrency_respects_cpu_affinity(
    cluster: LocalCluster, table: list[tuple[str, str, str]]
) -> None:
    node = next(node for node in cluster.status()["nodes"] if node["name"] == "cpu@localhost")
    eventually(lambda: len(cluster.pool("cpu")) == 1, what="one process", cluster=cluster)
    seen = parallelpython.observe("configuration", DEADLINE, set(CORES[:1]))
    ability = f"configuration found: 1 of {len(CORES)} cores allowed"
    table.append((ability, f"{node['concurrency']} process", f"{seen.get('workers')} processes"))
    assert node["concurrency"] == 1


def test_larger_node_gets_more_tasks(
    cluster: LocalCluster, app: Celery, table: list[tuple[str, str, str]]
) -> None:
    result = send_sleep_tasks(app, 0.75, 40)  # long enough to tolerate a node stalling for a few seconds
    client.wait(result, timeout=WAIT_TIMEOUT)
    done = by_node(result)
    seen = parallelpython.observe("balance", DEADLINE)
    table.append(
        (
            "load balanced: 40 tasks, nodes of 3 and 1",
            f"{done['large']} and {done['small']}",
            f"{seen.get('large')} and {seen.get('small')}",
        )
    )
    assert done["large"] > done["small"] > 0


def test_tasks_complete_after_a_busy_pool_process_is_killed(
    cluster: LocalCluster, app: Celery, table: list[tuple[str, str, str]]
) -> None:
    result = send_sleep_tasks(app, 4.0, 6)
    processes: list[int] = eventually(lambda: busy_pids(cluster), what="tasks that run", cluster=cluster)
    os.kill(processes[0], signal.SIGKILL)
    done = len(client.wait(result, timeout=WAIT_TIMEOUT))
    seen = parallelpython.observe("killed", DEADLINE)
    table.append(("kill -9 of a process at work, 6 tasks", f"{done} of 6 done", hung(seen)))
    assert done == 6


def busy_pids(cluster: LocalCluster) -> list[int]:
    """Return the pids of the `large` node's pool processes that are running a task."""
    control = session.operator_app(cluster.model).control
    active = control.inspect(destination=["large@localhost"], timeout=10).active() or {}
    return [task["worker_pid"] for tasks in active.values() for task in tasks if task["worker_pid"]]
