"""A node stores successes in groups, and acknowledges a message only when the store has its result.

An acknowledged task never runs again, so a test empties the queues after its fault, and needs all results.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import subprocess
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from celery import chord, group, states

from clusterkit.ops.config import cluster_files
from clusterkit.runtime import client
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.contract.workflow import ERRBACKS
from clusterkit.runtime.core.config.profiles import FIXED_VARIABLE, WAIT_VARIABLE
from clusterkit.runtime.core.store import revokes
from clusterkit.runtime.util.watchdog import STOP_VARIABLE
from tests.support.clusters import faults
from tests.support.clusters.livecluster import LiveCluster
from tests.support.clusters.workers import Workers
from tests.support.harness import WAIT_TIMEOUT, eventually
from tests.support.servers import cutdisk, resultstore
from tests.support.servers.resultstore import Store
from tests.support.servers.slowdisk import SlowDisk

pytestmark = pytest.mark.live_services()

QUEUES = ("default", "cpu")
#: A step of a commit -> what is lost before it in the gate, and in the long tier. Each has every loss once.
LOSSES = {
    "write": ("node", "master"),
    "confirmation": ("master", "connection"),
    "publish": ("connection", "process"),
    "acknowledgement": ("process", "node"),
}


class Nodes(Workers):
    """Nodes of `commitapp` that use ``store``, and the results that their tasks must have."""

    def __init__(self, cluster: LiveCluster, store: Store, folder: Path) -> None:
        super().__init__(cluster, QUEUES[0], folder, "commitapp")
        self.store = store
        self.file = self._on_store(self.file)
        cluster_files.write(self._on_store(cluster.file("operator")), folder / "operator.json")
        self.app = client.connect(path=folder / "operator.json", timeout=WAIT_TIMEOUT)
        self.expected: dict[str, Any] = {}

    def _on_store(self, file: ClusterFile) -> ClusterFile:
        own = self.store.file(file.role)
        return replace(file, result_url=own.result_url, result_master=own.result_master)

    def calls(self, prefix: str, count: int, task: str = "echo", **options: Any) -> list[Any]:
        values = {f"{self.folder.name}-{prefix}{number}": number for number in range(count)}
        self.expected |= values
        options = {"queue": QUEUES[0], **options}
        return [self.app.signature(task, [value], task_id=name, **options) for name, value in values.items()]

    def send(self, count: int, task: str = "echo") -> list[str]:
        return [result.id for result in group(self.calls(task, count, task), app=self.app).delay().results]

    def send_chord(self, count: int, **options: Any) -> str:
        """Send a chord to the second queue, and return the id of its body."""
        body = f"{self.folder.name}-body"
        self.expected[body] = list(range(count))
        members = self.calls("member", count, queue=QUEUES[1], **options)
        chord(members, self.app.signature("echo", task_id=body, queue=QUEUES[1]), app=self.app).delay()
        return body

    def start(self, prefetch: int = 20, processes: int = 2, **variables: str) -> str:
        options = f"--queues {','.join(QUEUES)} --concurrency {processes} --prefetch-multiplier {prefetch}"
        return self.launch("commitapp", *options.split(), **variables)

    def start_held(self, step: str = "write", prefetch: int = 20, **variables: str) -> str:
        """Start a node, and wait until it has stopped a commit before ``step``."""
        node = self.start(prefetch, HOLD=step, **variables)
        eventually((self.folder / "held").exists, what="a commit is held", needs=[self.nodes[node]])
        return node

    def go(self) -> None:
        (self.folder / "go").touch()

    def runs(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in (self.folder / "runs").read_text().split("\n")[:-1]]

    def counts(self) -> Counter[str]:
        return Counter(run["id"] for run in self.runs())

    def inspect(self, node: str, command: str) -> Any:
        return getattr(self.app.control.inspect([node], timeout=WAIT_TIMEOUT, limit=1), command)()[node]

    def revoke(self, node: str, ids: list[str], **options: Any) -> None:
        assert self.app.control.revoke(ids, [node], reply=True, timeout=WAIT_TIMEOUT, limit=1, **options)

    def unstored(self) -> list[str]:
        """Return the tasks that lack their right result."""
        backend: Any = self.app.backend
        stored = backend.client.mget([backend.get_key_for_task(name) for name in self.expected])
        metas = (backend.decode(value) if value else {} for value in stored)
        return [
            name
            for (name, value), meta in zip(self.expected.items(), metas, strict=True)
            if (meta.get("status"), meta.get("result")) != (states.SUCCESS, value)
        ]

    def wait_for_results(self) -> None:
        eventually(lambda: not self.unstored(), what="every task has its result")

    def wait_until_acknowledged(self, node: str) -> None:
        """Wait until the queues are empty, and ``node`` holds no message."""
        self.wait_until_ready(node)

        def is_idle() -> bool:
            return not (
                any(map(self.cluster.waiting, QUEUES))
                or self.inspect(node, "reserved")
                or self.inspect(node, "active")
            )

        eventually(lambda: is_idle() and is_idle(), what="every message is acknowledged")

    def pool(self, node: str) -> list[int]:
        return list(self.inspect(node, "stats")["pool"]["processes"])


@pytest.fixture(scope="module")
def single(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    folder = tmp_path_factory.mktemp("single")
    with resultstore.running(folder, replicated=False, disk=SlowDisk(folder)) as store:
        yield store


@pytest.fixture(scope="module")
def replicated(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    with resultstore.running(tmp_path_factory.mktemp("replicated"), replicated=True) as store:
        yield store


@pytest.fixture
def nodes_on(
    cluster: LiveCluster, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Callable[..., Nodes]]:
    with contextlib.ExitStack() as stack:

        def make(store: Store) -> Nodes:
            nodes = Nodes(cluster, store, tmp_path_factory.mktemp("run"))
            stack.callback(nodes.close, QUEUES[1])
            return nodes

        yield make


@pytest.fixture
def nodes(nodes_on: Callable[..., Nodes], single: Store) -> Nodes:
    return nodes_on(single)


@pytest.mark.gate
def test_tasks_run_during_a_commit_and_their_results_share_flushes(nodes: Nodes) -> None:
    """A group is what arrives during a commit. Its size would follow the machine's speed, unless held."""
    disk = nodes.store.disk
    assert disk
    nodes.send(1_000)
    node = nodes.start_held(prefetch=500, BLOCK="delivered", LATE="3600")
    # A task that no other task follows stores its own result.
    eventually(lambda: nodes.log(node).count("] received") == 1_000, what="the node has all messages")
    (nodes.folder / "delivered").touch()
    eventually(lambda: len(nodes.counts()) == 1_000, what="all tasks have run")
    assert len(nodes.unstored()) > 500
    before = disk.flushes
    nodes.go()
    nodes.wait_for_results()
    assert 0 < disk.flushes - before < 50
    assert set(nodes.counts().values()) == {1}
    use = nodes.inspect(node, "stats")["clusterkit_group_commit"]
    assert use["finished"] > 500
    assert (use["obstacles"]["on_success"], use["obstacles"]["after_return"]) == (
        "on_success",
        "after_return",
    )
    assert "echo" not in use["obstacles"]
    eventually(lambda: nodes.log(node).split().count("succeeded") == 1_000, what="each success is logged")


def test_a_node_raises_its_prefetch_on_a_slow_disk_and_stores_results_in_groups(nodes: Nodes) -> None:
    disk = nodes.store.disk
    assert disk
    nodes.send(300)
    disk.delay(10)
    try:
        # The prefetch covers `max_wait`. With the default, a busy machine can make every task too long.
        node = nodes.start(prefetch=1, **{WAIT_VARIABLE: "10"})
        nodes.wait_for_results()
    finally:
        disk.delay(0)
    assert re.search(r"prefetching \d{2,} messages per process", nodes.log(node))
    assert nodes.inspect(node, "stats")["clusterkit_group_commit"]["finished"]


@pytest.mark.gate
def test_code_that_follows_the_write_finds_the_result(nodes: Nodes) -> None:
    readers = [
        name for task in ("on_success", "after_return", "reads_itself") for name in nodes.send(20, task)
    ]
    for name in ("task_success", "task_postrun"):
        readers += [nodes.app.send_task("connects", [name], queue=QUEUES[0]).id for _ in range(10)]
    nodes.wait_until_acknowledged(nodes.start())
    read = {(run["id"], run["state"]) for run in nodes.runs() if "state" in run}
    assert read == {(name, states.SUCCESS) for name in readers}


@pytest.mark.gate
def test_a_process_waits_for_its_members_before_one_can_send_the_body(nodes: Nodes) -> None:
    body = nodes.send_chord(60, priority=7)
    node = nodes.start_held(prefetch=60, MEMBERS="1", LATE="3600")
    nodes.go()
    nodes.wait_for_results()
    nodes.wait_until_acknowledged(node)
    (run,) = (run for run in nodes.runs() if run["id"] == body)
    assert ("member" in run["parent"], run["priority"]) == (True, 7)
    assert list(nodes.counts().values()) == [1] * 61
    assert ERRBACKS not in nodes.inspect(node, "stats")["total"]


@pytest.mark.gate
def test_a_task_that_waits_for_an_earlier_result_lets_its_node_stop(nodes: Nodes) -> None:
    """The event loop has ended by the time that the task asks for the commit."""
    nodes.send(40)
    reader = nodes.app.send_task("reads_later", queue=QUEUES[0])
    node = nodes.start()
    eventually(lambda: reader.id in nodes.counts(), what="the reader has started")
    nodes.stop(node)
    eventually(lambda: "stopping: " in nodes.log(node), what="the node stops")
    nodes.go()
    nodes.join(node)
    assert set(reader.get(timeout=WAIT_TIMEOUT)) == {states.SUCCESS}


@pytest.mark.parametrize("case", ["one process", "low delivery limit"])
def test_a_pool_process_stores_its_own_result_if_it_must(nodes: Nodes, case: str) -> None:
    nodes.send(60)
    node = nodes.start(60, 1) if case == "one process" else nodes.start(60, 2, **{FIXED_VARIABLE: "1"})
    nodes.wait_for_results()
    assert not nodes.inspect(node, "stats").get("clusterkit_group_commit", {}).get("finished")


@pytest.mark.gate
def test_a_late_result_counts_as_running_and_a_warm_shutdown_waits_for_it(nodes: Nodes) -> None:
    nodes.send(100)
    node = nodes.start_held()
    pool = nodes.pool(node)
    eventually(lambda: len(nodes.inspect(node, "active")) > len(pool), what="the late tasks are listed")
    # A task of the held commit has returned, so the signal would hit another task.
    keys, key_of = (nodes.folder / "commands").read_bytes().split(), nodes.app.backend.get_key_for_task
    late = next(task["id"] for task in nodes.inspect(node, "active") if key_of(task["id"]) in keys)
    nodes.revoke(node, [late], terminate=True, signal="KILL")
    assert nodes.app.backend.client.zscore(revokes.KEY, revokes.RUNS + late), "it must not seem revoked"
    assert nodes.pool(node) == pool
    nodes.stop(node)
    eventually(lambda: "stopping: " in nodes.log(node), what="the node stops")
    assert nodes.nodes[node].poll() is None
    nodes.go()
    nodes.join(node)
    assert not nodes.counts().keys() & set(nodes.unstored())
    nodes.wait_until_acknowledged(nodes.start())
    assert (nodes.unstored(), nodes.counts().total()) == ([], 100)
    assert "is skipped" not in "".join(map(nodes.log, nodes.nodes))


@pytest.mark.long
@pytest.mark.parametrize("stop", ["timeout", "cold"])
def test_a_node_that_cannot_wait_for_its_results_returns_their_tasks(nodes: Nodes, stop: str) -> None:
    nodes.send(100)
    node = nodes.start_held(**{STOP_VARIABLE: "6"})
    (nodes.stop if stop == "timeout" else nodes.quit)(node)
    nodes.join(node)
    assert ("stop timeout: task" in nodes.log(node)) == (stop == "timeout")
    nodes.wait_until_acknowledged(nodes.start())
    assert nodes.unstored() == []


def test_a_result_that_is_late_at_the_hard_time_limit_is_dropped_and_its_task_runs_again(
    nodes: Nodes,
) -> None:
    nodes.send(30, "limited")
    node = nodes.start_held()
    nodes.wait_for_results()
    assert "is requeued: it was waiting for the broker or the result store" in nodes.log(node)
    repeated = [name for name, count in nodes.counts().items() if count > 1]
    assert repeated
    for name in repeated:
        nodes.app.AsyncResult(name).forget()
    nodes.go()
    nodes.wait_until_acknowledged(node)
    nodes.stop(node)
    nodes.join(node)
    assert set(nodes.unstored()) == set(repeated)
    assert nodes.cluster.waiting(QUEUES[0]) == 0


@pytest.mark.gate
def test_a_store_that_refuses_a_result_loses_no_task(nodes: Nodes) -> None:
    """The store is full, which is retried. Then it denies the write, which requeues the task."""
    nodes.send(100)
    node, admin = nodes.start_held(BLOCK="repaired"), nodes.store.admin(resultstore.ADDRESSES[0])
    before = resultstore.error_count(admin, "OOM")
    admin.config_set("maxmemory", 1)
    try:
        nodes.go()
        eventually(lambda: resultstore.error_count(admin, "OOM") > before + 3, what="writes are retried")
        assert "is requeued" not in nodes.log(node)
        admin.execute_command("ACL", "SETUSER", "worker", "-set", "clearselectors")
        eventually(lambda: "is requeued: the result store failed" in nodes.log(node), what="a requeue")
    finally:
        admin.config_set("maxmemory", 0)
        admin.acl_load()
    (nodes.folder / "repaired").touch()
    nodes.wait_until_acknowledged(node)
    assert nodes.unstored() == []


def lose(nodes: Nodes, loss: str, step: str) -> None:
    """Revoke tasks and cause ``loss`` before ``step`` of a commit. Then finish and verify all tasks."""
    plain = nodes.send(200)
    body = nodes.send_chord(80)
    with faults.of(nodes.cluster) as broker:  # type: ignore[arg-type]
        nodes.file = replace(nodes.file, broker_url=broker.tapped(nodes.file.broker_url))
        node = nodes.start_held(step, prefetch=10, MEMBERS="1", BLOCK="go")
        pool = nodes.pool(node)
        started, unstored = nodes.counts(), nodes.unstored()
        revoked = [*[name for name in plain if name in started and name in unstored][:3], *plain[-10:]]
        nodes.revoke(node, revoked)
        before = nodes.counts()
        assert plain[-1] not in before
        if loss == "process":
            for pid in pool:
                os.kill(pid, signal.SIGKILL)
        elif loss == "node":
            nodes.kill(node)
            node = nodes.start()
        elif loss == "connection":
            # A main process that is publishing when it is cut off retries that before it reads again.
            noticed = re.compile(r"Connection to broker lost|MainProcess\] cannot connect to the broker")
            with broker.tap.outage():
                eventually(lambda: noticed.search(nodes.log(node)), what="the node noticed")
            eventually(lambda: nodes.log(node).count("Connected to") > 1, what="the node has reconnected")
        else:
            nodes.store.processes[nodes.store.master()].kill()
        nodes.go()
        nodes.wait_until_acknowledged(node)
        assert set(nodes.unstored()) <= {*revoked, body}, "an acknowledged task lacks its result"
        eventually(lambda: body not in nodes.unstored(), what="the chord has finished")
        nodes.kill(node)
    after = nodes.counts()
    assert [name for name in revoked if after[name] > before[name]] == [], "a revoked task has started"
    assert {nodes.app.AsyncResult(name).state for name in revoked} <= {states.SUCCESS, states.REVOKED}
    if loss in {"process", "master"}:  # the node has kept its results
        assert after.total() - len(after) <= (len(pool) if loss == "process" else 0)


@pytest.mark.parametrize(
    ("step", "loss"),
    [
        pytest.param(step, loss, marks=tier)
        for step, losses in LOSSES.items()
        for loss, tier in zip(losses, (pytest.mark.gate, pytest.mark.long), strict=True)
    ],
)
def test_no_acknowledged_task_lacks_its_result_and_no_revoked_task_starts(
    request: pytest.FixtureRequest, tmp_path: Path, step: str, loss: str
) -> None:
    if loss == "master":
        with resultstore.running(tmp_path, replicated=True) as store:
            lose(request.getfixturevalue("nodes_on")(store), loss, step)
    else:
        lose(request.getfixturevalue("nodes_on")(request.getfixturevalue("replicated")), loss, step)


@pytest.mark.gate
def test_a_power_cut_during_a_flush_loses_no_result(nodes_on: Callable[..., Nodes], tmp_path: Path) -> None:
    slow = SlowDisk(tmp_path)
    with (
        cutdisk.mounted(tmp_path) as disk,
        resultstore.running(disk.path, replicated=False, disk=slow) as store,
    ):
        subprocess.run(["sync", "--file-system", disk.path], check=True)
        nodes = nodes_on(store)
        nodes.send(100)
        body = nodes.send_chord(80)
        slow.delay(5)
        node = nodes.start_held(MEMBERS="1", BLOCK="go")
        with slow.stalled():
            nodes.go()
            eventually(lambda: slow.held, what="the store flushes")
            disk.cut(lambda: (nodes.kill(node), store.stop()))
        store.start()
        assert nodes.unstored()
        nodes.wait_until_acknowledged(nodes.start())
        assert set(nodes.unstored()) <= {body}
        nodes.wait_for_results()
