"""A node whose task blocks the main process keeps its tasks, and the status names the task."""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from celery import Celery

from clusterkit.ops.config.roles import worker
from clusterkit.ops.inventory.model import WorkerNode
from clusterkit.ops.remote import session
from clusterkit.runtime.contract.store_keys import HANGS, LEASES
from clusterkit.runtime.core.store import hangs
from tests.support.clusters.livecluster import LiveCluster
from tests.support.clusters.workers import Workers
from tests.support.harness import WAIT_TIMEOUT, eventually

QUEUES = [f"q{number}" for number in range(3)]
GREEN = ("gevent", "eventlet")
#: The lowest `watchdog_timeout`. RabbitMQ closes a silent connection after 1.5 times as long at most.
TIMEOUT = 20
#: Pool -> the node and queue that a test runs as a service.
SUPERVISED = {pool: f"watched-{pool}" for pool in ("prefork", *GREEN)}
LIVE = {
    "queues": {name: {} for name in ("default", "cpu", "io", *QUEUES, *SUPERVISED.values())},
    "worker_nodes": [
        *({"name": name, "queues": [name]} for name in QUEUES),
        {"name": "rest", "queues": ["default", "cpu", "io"]},
        *(
            {"name": name, "queues": [name], "pool": pool, "concurrency": 1, "watchdog_timeout": TIMEOUT}
            for pool, name in SUPERVISED.items()
        ),
    ],
}
pytestmark = pytest.mark.live_services()
Start = Callable[..., Workers]


@pytest.fixture
def store(cluster: LiveCluster) -> Iterator[Any]:
    with session.store(cluster.model) as store:
        store.delete(HANGS)
        yield store


@pytest.fixture
def start(cluster: LiveCluster, tmp_path: Path) -> Iterator[Start]:
    """Start a worker on a queue of its own, with the options and variables that its inventory keys give."""
    queues = iter(QUEUES)

    def start(pool: str, **keys: Any) -> Workers:
        queue = next(queues)
        (tmp_path / queue).mkdir()
        workers = Workers(cluster, queue, tmp_path / queue, "blockingapp")
        stack.callback(workers.close)
        node = WorkerNode.model_validate({"name": queue, "queues": [queue], "pool": pool, **keys})
        file = worker.node_file(cluster.model, node)
        options = *file.options, f"--concurrency={node.concurrency_on(1)}"
        workers.launch("blockingapp", *options, **file.environment)
        return workers

    with contextlib.ExitStack() as stack:
        yield start


def name_of(workers: Workers) -> str:
    (name,) = workers.nodes
    return name


def starts(workers: Workers) -> list[int]:
    """Return how often each task has started."""
    return list(Counter((workers.folder / "runs").read_text().split()).values())


@pytest.mark.gate
def test_a_blocked_node_keeps_its_task_and_a_frozen_one_is_killed(
    cluster: LiveCluster, app: Celery, store: Any, start: Start, tmp_path: Path
) -> None:
    blocked = [start(pool, watchdog_timeout=TIMEOUT) for pool in GREEN]
    frozen = start("threads", watchdog_timeout=TIMEOUT)
    results = [app.send_task("block", [str(tmp_path / "go")], queue=node.queue) for node in blocked]
    frozen.wait_until_ready(name_of(frozen))
    app.send_task("hold_gil", [600], queue=frozen.queue)
    eventually(
        lambda: {hang.node for hang in hangs.read(store) if hang.seconds > 46} >= set(map(name_of, blocked)),
        what="the blocks have outlasted the watchdog, the heartbeats and the leases",
        needs=[node.nodes[name_of(node)] for node in blocked],
        every=1,
    )
    frozen.join(name_of(frozen))
    (leases,) = store.keys(f"{LEASES}*:leases")
    assert store.zcount(leases, time.time() * 1_000, "+inf") == len(blocked)
    status = cluster.status()
    (tmp_path / "go").touch()
    for node, result in zip(blocked, results, strict=True):
        assert f"{node.queue}@localhost: task block has been blocking its event loop" in str(
            status["problems"]
        )
        result.get(timeout=WAIT_TIMEOUT)
        app.send_task("hold_gil", [0], queue=node.queue).get(timeout=WAIT_TIMEOUT)
        assert starts(node) == [1, 1]
        assert "in block_until" in node.log(name_of(node))
        assert node.log(name_of(node)).count("] received") == 2, "a lost connection would redeliver the task"
    assert f"had been unresponsive for {TIMEOUT} s while it ran hold_gil" in str(status["remarks"])


@pytest.mark.gate
def test_the_heartbeat_timeout_follows_the_watchdog_timeout(cluster: LiveCluster, start: Start) -> None:
    start("threads", watchdog_timeout=400)
    path = f"vhosts/{cluster.name}/connections"
    eventually(
        lambda: 200 in [connection.get("timeout") for connection in cluster.shared.api.query(path)],
        what="the broker has accepted the timeout",
        every=1,
    )


@pytest.mark.long
def test_a_task_may_block_its_node_until_its_time_limit(
    app: Celery, store: Any, start: Start, tmp_path: Path
) -> None:
    gate = str(tmp_path / "go")
    spared = {
        "block": start("solo", watchdog_timeout=TIMEOUT),
        "block_async": start("asyncio", watchdog_timeout=TIMEOUT),
    }
    results = [app.send_task(task, [gate], queue=node.queue) for task, node in spared.items()]
    eventually(lambda: all(map(starts, spared.values())), what="the tasks run")
    overdue = start("gevent", watchdog_timeout=TIMEOUT, time_limit=5)
    app.send_task("block", [gate], queue=overdue.queue)
    overdue.join(name_of(overdue))
    Path(gate).touch()
    for result in results:
        result.get(timeout=WAIT_TIMEOUT)
    assert {(hang.kind, hang.node, *hang.tasks) for hang in hangs.read(store)} == {
        ("blocked", name_of(spared["block_async"]), "block_async"),
        ("blocked", name_of(overdue), "block"),
        ("killed", name_of(overdue), "block"),
    }


@pytest.mark.gate
def test_unresponsive_main_process_is_replaced_without_losing_tasks(
    cluster: LiveCluster, app: Celery
) -> None:
    services = {queue: f"worker-{queue}" for queue in SUPERVISED.values()}
    cluster.start(*services.values())
    stopped = {service: cluster.pid_of(service) for service in services.values()}
    for pid in stopped.values():
        os.kill(pid, signal.SIGSTOP)
    # The broker delivers the first tasks to the stopped nodes.
    sent = [
        app.send_task("tasks.probes.echo", [number], queue=queue) for queue in services for number in range(9)
    ]
    assert [result.get(timeout=WAIT_TIMEOUT) for result in sent] == [*range(9)] * len(services)
    for service, pid in stopped.items():
        assert cluster.pid_of(service) != pid
        assert "has been unresponsive for" in (cluster.home / "log" / f"{service}.log").read_text()
