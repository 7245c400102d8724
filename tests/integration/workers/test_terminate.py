"""A terminated task is REVOKED only when it has ended, whatever it does with the interruption."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
from celery import Celery

from clusterkit.ops.remote.session import operator_app
from clusterkit.runtime.worker.execute import asyncio_pool
from tests.support.clusters import everypool
from tests.support.clusters.workers import ENTRY, Workers
from tests.support.harness import WAIT_TIMEOUT, LocalCluster, eventually

pytestmark = [pytest.mark.live_services(), pytest.mark.gate]
LIVE = everypool.LIVE
QUEUE = "default"


class Node(Workers):
    """One worker of `stubbornapp`."""

    def __init__(self, cluster: LocalCluster, app: Celery, folder: Path) -> None:
        super().__init__(cluster, QUEUE, folder, "stubbornapp")
        self.app, self.control = app, operator_app(cluster.model).control

    def start(self, pool: str, *hows: str, task: str = "resist") -> list[Any]:
        """Start the worker with one slot for each task, and return the results of the running tasks."""
        self.name = self.launch(
            ENTRY,
            *("--pool", pool.replace("asyncio", "custom"), "--concurrency", str(len(hows))),
            CLUSTERKIT_APP="stubbornapp:app",
            CELERY_CUSTOM_WORKER_POOL=f"{asyncio_pool.__name__}:TaskPool",
        )
        results = [self.app.send_task(task, [how], queue=QUEUE) for how in hows]
        for result in results:
            self.wait_for("started", result)
        eventually(lambda: len(self.active()) == len(hows), what="the node knows that they run")
        return results

    def wait_for(self, event: str, result: Any) -> None:
        eventually((self.folder / f"{event}-{result.id}").exists, what=f"the task has {event}")

    def terminate(self, *results: Any) -> None:
        ids = [result.id for result in results]
        assert self.control.revoke(ids, [self.name], True, reply=True, timeout=WAIT_TIMEOUT, limit=1)

    def active(self) -> dict[str, int]:
        tasks = self.control.inspect([self.name], timeout=WAIT_TIMEOUT, limit=1).active()[self.name]
        return {task["id"]: task["worker_pid"] for task in tasks}

    def assert_works(self) -> None:
        assert self.app.send_task("echo", ["next"], queue=QUEUE).get(timeout=WAIT_TIMEOUT) == "next"
        eventually(lambda: not self.active(), what="no task is active")


@pytest.fixture
def node(cluster: LocalCluster, app: Celery, tmp_path: Path) -> Iterator[Node]:
    with contextlib.closing(Node(cluster, app, tmp_path)) as made:
        yield made


def test_a_process_that_survives_terminate_is_killed_before_its_task_is_revoked(node: Node) -> None:
    results = node.start("prefork", "blocks in C", "ignores", "catches")
    pids = node.active()
    node.terminate(*results)
    for result in results:
        eventually(lambda result=result: result.state == "REVOKED", what="the task is revoked")  # type: ignore[misc]
        assert not psutil.pid_exists(pids[result.id])
    node.assert_works()
    assert "WorkerLostError" not in node.log(node.name)


@pytest.mark.parametrize("pool", ["gevent", pytest.param("eventlet", marks=pytest.mark.long), "asyncio"])
def test_a_task_that_cannot_be_stopped_is_running_until_it_ends(node: Node, pool: str) -> None:
    (result,) = node.start(pool, "cleans up", task="resist_async" if pool == "asyncio" else "resist")
    node.terminate(result)
    node.wait_for("caught", result)
    if pool == "asyncio":
        eventually(lambda: "is still running" in node.log(node.name), what="its grace has ended")
    assert (list(node.active()), result.state) == ([result.id], "PENDING")
    (node.folder / f"release-{result.id}").touch()
    eventually(lambda: result.state == "REVOKED", what="the task is revoked")
    node.assert_works()


@pytest.mark.parametrize("pool", ["threads", pytest.param("gevent", marks=pytest.mark.long)])
def test_a_terminated_task_that_returns_has_succeeded(node: Node, pool: str) -> None:
    (result,) = node.start(pool, "returns")
    node.control.broadcast(
        "terminate",  # as `celery control terminate` does
        {"signal": "TERM", "task_id": [result.id]},
        [node.name],
        reply=True,
        timeout=WAIT_TIMEOUT,
        limit=1,
    )
    if pool == "threads":
        assert (list(node.active()), result.state) == ([result.id], "PENDING")
        (node.folder / f"release-{result.id}").touch()
    assert result.get(timeout=WAIT_TIMEOUT) == "finished"
    node.assert_works()
