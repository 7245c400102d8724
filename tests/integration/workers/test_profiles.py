"""Queue profiles and batching: no task is lost, few run twice, and none waits behind a long task."""

from __future__ import annotations

import json
import os
import signal
import uuid
from collections import Counter
from collections.abc import Iterable
from typing import Any

import psutil
import pytest
from celery import Celery
from celery.result import AsyncResult

from clusterkit.ops.remote.session import operator_app
from clusterkit.runtime.bulk import submit_many
from clusterkit.runtime.core.builtin.drill import DRILL, key
from clusterkit.runtime.core.config.profiles import PROFILES
from tests.support.clusters import everypool
from tests.support.harness import WAIT_TIMEOUT, LocalCluster, eventually, kill

pytestmark = pytest.mark.redeploys(everypool.SETTINGS)
#: The number of 2 ms tasks per test: enough that some are still running when a process is killed.
MANY = 1_500
PROCESSES = 2
#: One hour in milliseconds.
HOUR = 3_600_000
#: The most tasks that can be started but unacknowledged when a node is killed: one batch per process.
IN_BATCHES = PROCESSES * PROFILES["throughput"].batch


def values(results: Iterable[AsyncResult]) -> list[Any]:
    """Wait until all tasks have succeeded, and return their values. A `get` for each would take seconds."""
    sent = list(results)
    backend = sent[0].backend
    keys = [backend.get_key_for_task(result.id) for result in sent]

    def stored() -> list[Any]:
        found = [json.loads(encoded) for encoded in backend.mget(keys) if encoded]
        return found if [meta["status"] for meta in found] == ["SUCCESS"] * len(keys) else []

    return [meta["result"] for meta in eventually(stored, what="all tasks have succeeded", every=0.5)]


class Run:
    """Sends numbered tasks and reads the execution records that they write, independently of Celery."""

    def __init__(self, cluster: LocalCluster, app: Celery) -> None:
        self.cluster = cluster
        self.id = uuid.uuid4().hex
        self._store = operator_app(cluster.model).backend.client
        calls = ((self.id, number, 2) for number in range(MANY))
        self.results = submit_many(DRILL, calls, app=app, queue="batches")

    def finished(self) -> Counter[int]:
        """Return how many times each task finished."""
        records = [json.loads(line) for line in self._store.lrange(key(self.id), 0, -1)]
        runs = {record["run"]: record["number"] for record in records if record["what"] == "end"}
        return Counter(runs.values())

    def wait_until_under_way(self) -> None:
        """Wait until about a quarter of the tasks have finished. Each writes two records."""
        eventually(lambda: self._store.llen(key(self.id)) > MANY // 2, what="tasks run", cluster=self.cluster)

    def duplicate_runs(self) -> int:
        """Wait until all tasks have finished and the queue is empty; return the number of duplicate runs."""
        eventually(
            lambda: len(self.finished()) == MANY,
            what="all tasks have finished",
            cluster=self.cluster,
            every=1,
        )
        assert sorted(values(self.results)) == list(range(MANY))
        eventually(lambda: self._left() == 0, what="all are acknowledged", cluster=self.cluster)
        return self.finished().total() - MANY

    def _left(self) -> int:
        queue = self.cluster.broker().queues()["batches"]
        return queue.ready + queue.unacknowledged


@pytest.fixture
def run(cluster: LocalCluster, app: Celery) -> Run:
    made = Run(cluster, app)
    made.wait_until_under_way()
    return made


def worker(cluster: LocalCluster) -> psutil.Process:
    return psutil.Process(cluster.pid_of("worker-batches"))


def test_killed_pool_processes_rerun_at_most_one_task_each(cluster: LocalCluster, run: Run) -> None:
    killed = worker(cluster).children()
    for process in killed:
        os.kill(process.pid, signal.SIGKILL)
    assert run.duplicate_runs() <= PROCESSES


def test_killed_node_reruns_at_most_one_batch_per_process(cluster: LocalCluster, run: Run) -> None:
    main = worker(cluster)
    kill([main, *main.children(recursive=True)])
    assert run.duplicate_runs() <= IN_BATCHES


@pytest.mark.long
def test_broker_restart_loses_no_task(cluster: LocalCluster, run: Run) -> None:
    cluster.make("cluster-restart", "SERVICE=rabbitmq")
    assert run.duplicate_runs() <= IN_BATCHES


def test_warm_shutdown_requeues_unstarted_tasks_and_runs_none_twice(cluster: LocalCluster, run: Run) -> None:
    before = worker(cluster).pid
    cluster.make("cluster-restart", "SERVICE=worker-batches")
    assert worker(cluster).pid != before
    assert run.duplicate_runs() == 0


def test_resizing_during_batches_runs_no_task_twice(cluster: LocalCluster, run: Run) -> None:
    cluster.make("worker-scale", "NODE=batches", "N=1")
    assert run.duplicate_runs() == 0
    assert len(worker(cluster).children()) == 1
    cluster.make("worker-scale", "NODE=batches", f"N={PROCESSES}")


def test_prefetched_tasks_do_not_wait_behind_unexpectedly_long_tasks(
    cluster: LocalCluster, app: Celery
) -> None:
    """Sends many short tasks, then long ones with the same task name among them."""
    run, operator = uuid.uuid4().hex, operator_app(cluster.model)

    def send(number: int, milliseconds: int) -> Any:
        return app.send_task(DRILL, [run, number, milliseconds], queue="default")

    def is_left(running: int, waiting: int) -> bool:
        queue = cluster.broker().queues()["default"]
        return (queue.unacknowledged, queue.ready) == (running, waiting)

    values(submit_many(DRILL, ((run, number, 1) for number in range(MANY)), app=app, queue="default"))
    long = [send(MANY, HOUR)]
    others = [send(MANY + 1 + number, 1) for number in range(100)]
    assert [result.get(timeout=WAIT_TIMEOUT) for result in others] == [MANY + 1 + each for each in range(100)]
    try:
        eventually(lambda: is_left(1, 0), what="only the long one is left", cluster=cluster)
        long += [send(0, HOUR) for _ in range(PROCESSES)]
        others = [send(number, 1) for number in range(100)]
        # The queue has no other consumer, so the node requeues only after `adaptive_prefetch.MAX_HOLD`.
        eventually(lambda: is_left(PROCESSES, 101), what="others could have what waits", cluster=cluster)
    finally:  # otherwise the tasks would occupy the slots in all later tests
        operator.control.revoke([result.id for result in long], terminate=True)
    assert [result.get(timeout=WAIT_TIMEOUT) for result in others] == list(range(100))
    eventually(lambda: is_left(0, 0), what="nothing is left", cluster=cluster)
    operator.backend.client.delete(key(run))


def settings_of(cluster: LocalCluster, node: str) -> dict[str, Any]:
    main = psutil.Process(cluster.pid_of(f"worker-{node}"))
    command = main.cmdline()
    return {
        "profile": main.environ()["CLUSTERKIT_PROFILE"],
        "prefetch": int(command[command.index("--prefetch-multiplier") + 1]),
    }


def test_each_node_runs_with_the_profile_of_its_queues(cluster: LocalCluster) -> None:
    assert settings_of(cluster, "batches") == {"profile": "throughput", "prefetch": 60}
    assert settings_of(cluster, "solo") == {"profile": "long-tasks", "prefetch": 1}
    assert settings_of(cluster, "default") == {"profile": "default", "prefetch": 1}
